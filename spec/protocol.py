"""Loads the reference protocol, the defects that engines shipped, and the profiles that combine
them.

``load()`` returns the ``Protocol``. ``Protocol.profile(label)`` returns the tables, decisions,
timeouts and limits of one variant. A label is a profile name with optional changes, for example
"sglang-0.5.23+set-up-overwrites-failed,waiting_timeout_s=30". Identifiers and files call timeouts
and limits "numbers". All input is validated when it is read; an error gives file, line, cause and
the nearest valid name.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvpoll.spec.adapters import adapter_named
from kvpoll.spec.declarations import NOTHING, Message, duration_s
from kvpoll.spec.defects import SHIPPED, Defect, patched, read_defect
from kvpoll.spec.edits import Edit, outdated_cells, read_edits
from kvpoll.spec.invariants import INVARIANTS, Bounds, Invariant
from kvpoll.spec.limits import describe_breach
from kvpoll.spec.rows import WORDS
from kvpoll.spec.source import BadInput, Place, Source, nearest
from kvpoll.spec.tables import Role, read_role
from kvpoll.spec.timers import TIMERS
from kvpoll.spec.vocabulary import POLL_NUMBERS

SPEC: Final = Path(__file__).parent
REFERENCE: Final = "reference"

Value = str | int | float

ROLE_FILES: Final = {"attempt": "attempts.toml", "ending": "endings.toml"}
"""The tables of these roles have files of their own."""

_CHANGE: Final = re.compile(
    r"""
    [^,+=]+=\+?[\d.]+[eE]\+\d+  # The plus sign in "name=1e+3" is no separator,
    | [^,+=]+=\+[^,+]*          # nor is that in "name=+3".
    | [^,+]+
    """,
    re.VERBOSE,
)

_TOP: Final = dict.fromkeys(
    ("poll", "action", "decision", "numbers", "limits", "bounds", "role"), dict
)
_PROFILE: Final = {
    "title": str,
    "upstream": str,
    "base": str,
    "defects": list,
    "without": dict,
    "numbers": dict,
    "decisions": dict,
}


@dataclass(frozen=True)
class Decision:
    """Describes a policy that is implemented in code, outside the tables.

    asks: the question that it settles.
    env: SGLang's environment variable for it, or "".
    answers: option -> meaning; the reference's option comes first.
    place: "file:line" of its definition.
    """

    asks: str
    env: str
    answers: Mapping[str, str]
    place: str


@dataclass(frozen=True)
class Number:
    """Holds a timeout or limit, in the unit that its name ends with.

    says: its description.
    env: SGLang's environment variable for it, or "".
    """

    value: float
    says: str = ""
    env: str = ""


@dataclass(frozen=True)
class Profile:
    """Defines one variant of the protocol: the reference with some defects and settings.

    ``profile[name]`` returns a decision, timeout or limit.

    name: its label, which ``Protocol.profile`` accepts.
    chosen: the decisions, timeouts and limits that were set explicitly, not by the reference or a
        defect.
    values: every decision, timeout and limit in effect.
    roles: the transition tables in effect, by role.
    upstream: the upstream release or report that it models.
    without: the defects of the profile ``base`` that this one lacks, each with the reason.
    engine: the reference's values of ``engine.toml``, which only the simulator reads.
    """

    name: str
    title: str
    defects: tuple[Defect, ...]
    chosen: Mapping[str, Value]
    values: Mapping[str, Value]
    roles: Mapping[str, Role] = field(repr=False)
    upstream: str = ""
    base: str = ""
    without: Mapping[str, str] = field(default_factory=dict)
    engine: Mapping[str, Value] = field(default_factory=dict, repr=False)

    @property
    def engine_changes(self) -> list[str]:
        """Return the settings of ``engine.toml`` in which this profile differs from the
        reference.
        """
        return [name for name, value in self.engine.items() if self.values[name] != value]

    @property
    def hooks(self) -> list[str]:
        """Return the names of the hook classes that this profile's defects need."""
        return list(dict.fromkeys(name for defect in self.defects for name in defect.hooks))

    @property
    def declared_timers(self) -> list[str]:
        """Return the settings that give the durations of the declared timers."""
        return [name for defect in self.defects for name in defect.durations_s]

    def __getitem__(self, decision: str) -> Value:
        return self.values[decision]

    def number(self, name: str) -> float:
        """Return a timeout or limit, in the unit that its name ends with. Raises KeyError."""
        return float(self.values[name])

    def with_values(self, values: Mapping[str, Value]) -> Profile:
        """Return a copy with these settings. Only ``Protocol.changed`` validates them."""
        if not values:
            return self
        assert values.keys() <= self.values.keys(), values
        name = labelled(self.name, [f"{key}={value}" for key, value in sorted(values.items())])
        return dataclasses.replace(
            self, name=name, chosen={**self.chosen, **values}, values={**self.values, **values}
        )

    def with_adapter(self, name: str, given: Iterable[str] = ()) -> Profile:
        """Return a copy with an adapter's defaults for what the profile does not set itself.

        name: "vllm", "sglang", or "" for no adapter. Raises BadInput for any other.
        given: the names of further settings that the caller is about to override.
        """
        own = {*self.chosen, *(key for defect in self.defects for key in defect.values)}
        defaults = adapter_named(name).defaults([*own, *given]) if name else {}
        changed = {
            key: value
            for key, value in defaults.items()
            if key not in own and self.values[key] != value
        }
        return dataclasses.replace(self, values={**self.values, **changed}) if changed else self

    def with_defects(self, defects: Iterable[Defect]) -> Profile:
        """Return a copy with these defects added. Raises BadInput if two contradict each other."""
        profile = self
        for defect in defects:
            profile = profile._with_defect(defect)
        return profile

    def _with_defect(self, defect: Defect) -> Profile:
        for earlier in self.defects:
            for key, value in earlier.values.items():
                if key in defect.values and defect.values[key] != value:
                    problem = f"{key} contradicts defect {earlier.name!r} ({earlier.places[key]})"
                    raise BadInput(f"{defect.places[key]}: {problem}")
        roles = dict(self.roles)
        for name in defect.more:
            roles[name] = patched(roles[name], defect, self.defects)
        settings = list(self.values) if defect.declared else []
        for role, declared in defect.declared.items():
            for name, timer in declared.timers.items():
                if timer.lasts in settings:
                    problem = f"the setting {timer.lasts} is taken; rename the timer {name!r}"
                    raise BadInput(f"{defect.places[role]}: {problem}")
                settings.append(timer.lasts)
        return dataclasses.replace(
            self,
            name=labelled(self.name, [defect.name]),
            defects=(*self.defects, defect),
            chosen={key: value for key, value in self.chosen.items() if key not in defect.values},
            values={**self.values, **defect.durations_s, **defect.values},
            roles=roles,
        )

    def timers_s(self, role: str) -> dict[str, float]:
        """Return the duration of each timer of the "sender" or the "receiver", in seconds."""
        return {name: self.number(timer.lasts) for name, timer in self.roles[role].timers.items()}

    @property
    def waits_s(self) -> list[float]:
        """Return the timeouts that a request meets on decode, one after another, in seconds."""
        timers = TIMERS["receiver"].values()
        return [self.number(timer.lasts) for timer in timers if timer.limits == "request"]

    @property
    def timeouts_s(self) -> float:
        """Return the longest that a request can take, in seconds, if no timeout is renewed."""
        return sum(self.waits_s)

    @property
    def limit_s(self) -> float:
        """Return the overall time limit of a request. It is never shorter than ``timeouts_s``."""
        return max(self.number("request_timeout_s"), self.timeouts_s)

    @property
    def silence_s(self) -> float:
        """Return how long a peer may be silent, in seconds, before it counts as lost."""
        misses = max(self.number("heartbeat_max_silent"), self.number("heartbeat_max_failure"))
        return misses * self.number("heartbeat_interval_s")

    @functools.cached_property
    def digest(self) -> str:
        """Return a hash of the tables and values in effect.

        Comments and defects outside the profile do not change it.
        """
        values = [
            (name, value) for name, value in self.values.items() if self.engine.get(name) != value
        ]
        values += [("hooks", name) for name in self.hooks]
        return _digest_of((self._tables, sorted(values)))

    @functools.cached_property
    def own_tables(self) -> str:
        """Return a hash of the rows and declared words, or "" unless a user's defect has any.

        Two ranks work together only if theirs are equal. Durations may differ.
        """
        has_own = any(defect.more and not defect.is_shipped for defect in self.defects)
        return _digest_of(self._tables) if has_own else ""

    @property
    def _tables(self) -> list[tuple[object, ...]]:
        roles = self.roles.values()
        rows = sorted(
            (role.name, *key, *(row.behaviour for row in cell))
            for role in roles
            for key, cell in role.cells.items()
        )
        return [*rows, *((role.name, role.declared.meaning) for role in roles if role.declared)]


def _digest_of(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]


@dataclass(frozen=True)
class Protocol:
    """Holds the immutable contents of ``protocol.toml``, ``defects/`` and ``profiles.toml``.

    actions: action name -> description.
    numbers: the timeouts and limits, with the reference's values.
    limits: invariant id -> an inequality between timeouts that the invariant depends on.
    bounds: the time bounds of the invariants.
    invariants: the invariants that runs check, by id.
    hooks: the hook classes that the user has loaded, by name.
    edits: how released rows have changed since, oldest first.
    advised_limits: like ``limits``, but a profile that breaks one only gets a warning.
    """

    actions: Mapping[str, str]
    decisions: Mapping[str, Decision]
    numbers: Mapping[str, Number]
    limits: Mapping[str, str]
    bounds: Bounds
    defects: Mapping[str, Defect]
    profiles: Mapping[str, Profile]
    invariants: Mapping[str, Invariant] = field(default_factory=lambda: INVARIANTS, repr=False)
    hooks: Mapping[str, type] = field(default_factory=dict, repr=False)
    edits: tuple[Edit, ...] = field(default=(), repr=False)
    advised_limits: Mapping[str, str] = field(default_factory=dict)

    @property
    def roles(self) -> Mapping[str, Role]:
        """Return the tables of the reference, by role."""
        return self.profiles[REFERENCE].roles

    @property
    def messages(self) -> dict[str, Message]:
        """Return the messages that the known defects declare."""
        defects = self.defects.values()
        return {name: each for defect in defects for name, each in defect.messages.items()}

    def profile(self, label: str, adapter: str = "") -> Profile:
        """Return the profile for a label such as "reference" or "reference+DEFECT,NAME=VALUE".

        ``adapter`` ("vllm" or "sglang") adds that adapter's default timeouts and limits. Raises
        BadInput for an unknown name, an invalid value or contradicting defects.
        """
        name = base_of(label)
        if name not in self.profiles:
            raise BadInput(f"unknown profile {name!r}{nearest(name, self.profiles)}")
        changes = [change.partition("=") for change in changes_of(label)]
        defects = [name for name, equals, _ in changes if not equals]
        values = {name: value for name, equals, value in changes if equals}
        return self.changed(self.profiles[name].with_adapter(adapter, values), defects, values)

    def changed(
        self,
        profile: Profile,
        defects: Iterable[str] = (),
        values: Mapping[str, object] | None = None,
    ) -> Profile:
        """Return a copy of ``profile`` with more defects and other settings. Raises BadInput."""
        values = values or {}
        present = {defect.name for defect in profile.defects}
        profile = profile.with_defects(self.defect(name) for name in defects if name not in present)
        timers = profile.declared_timers
        if not all(key in timers or self._is_setting(key, given) for key, given in values.items()):
            profile, values = self._with_rules(profile, values)
        settings = {key: self.value(key, given, timers) for key, given in values.items()}
        changes = {key: value for key, value in settings.items() if profile.values[key] != value}
        return profile.with_values(changes)

    def _is_setting(self, name: str, given: object) -> bool:
        if name in self.decisions:
            return given in self.decisions[name].answers
        return name in self.numbers

    def _with_rules(
        self, profile: Profile, values: Mapping[str, object]
    ) -> tuple[Profile, dict[str, object]]:
        """Apply the rules of the first release among ``values``, and return the other values."""
        from kvpoll.spec.migrations.rules import defects_under, rules_among

        rules = rules_among(values)
        for rule, value in rules.items():
            present = {defect.name: defect for defect in profile.defects}
            names = defects_under(rule, value, list(present))
            if names == list(present):
                continue
            defects = [present.get(name) or self.defect(name) for name in names]
            # A defect cannot be undone, so the profile is built again from the reference.
            rebuilt = self.profiles[REFERENCE].with_defects(defects).with_values(profile.chosen)
            profile = dataclasses.replace(
                profile,
                name=labelled(profile.name, [f"{rule}={value}"]),
                defects=rebuilt.defects,
                chosen=rebuilt.chosen,
                values=rebuilt.values,
                roles=rebuilt.roles,
            )
        return profile, {key: given for key, given in values.items() if key not in rules}

    def bounds_of(self, profile: Profile) -> Bounds:
        """Return the invariants' bounds, extended by as much as the label raises the timeouts."""
        named = self.profiles.get(base_of(profile.name), profile)
        announced_s = profile.number("announced_timeout_s") - named.number("announced_timeout_s")
        return self.bounds._replace(
            end_s=self.bounds.end_s + max(0.0, profile.timeouts_s - named.timeouts_s),
            ownerless_s=self.bounds.ownerless_s + max(0.0, announced_s),
            limit_s=profile.limit_s,
            pulls=profile["transfer"] == "pull",
            engine_stall_s=profile.number("engine_stall_s"),
            heartbeat_s=profile.number("heartbeat_interval_s"),
            failover_s=profile.number("failover_wait_s"),
            queue_s=profile.silence_s + profile.number("takeover_wait_s"),
        )

    def defect(self, name: str) -> Defect:
        """Look up a defect. Raises BadInput, with the nearest name, if there is none."""
        if name not in self.defects:
            raise BadInput(f"unknown defect {name!r}{nearest(name, self.defects)}")
        return self.defects[name]

    def with_defects(self, defects: Iterable[Defect]) -> Protocol:
        """Return a copy that knows these defects by name. Raises BadInput if a name is taken."""
        known = dict(self.defects)
        for defect in defects:
            known.setdefault(defect.name, defect)
            if known[defect.name].file != defect.file:
                problem = f"defect {defect.name!r} is already defined ({known[defect.name].file})"
                raise BadInput(f"{defect.places['title']}: {problem}")
        return dataclasses.replace(self, defects=known)

    def with_invariants(self, invariants: Iterable[Invariant]) -> Protocol:
        """Return a copy that also checks these invariants. Raises BadInput if an id is taken."""
        known = dict(self.invariants)
        for invariant in invariants:
            known.setdefault(invariant.id, invariant)
            if known[invariant.id] is not invariant:
                raise BadInput(f"two invariants are named {invariant.id!r}; rename yours")
        return dataclasses.replace(self, invariants=known)

    def with_files(self, files: Iterable[str]) -> Protocol:
        """Return a copy that also knows the defects in these files. Raises BadInput.

        "FILE#NAME" picks one defect from a file that has several.
        """
        defects = []
        for file in files:
            path, _, name = file.partition("#")
            place = ("defect", name) if name else ()
            defects.append(self.read_defect(Source(Path(path)), place))
        return self.with_defects(defects)

    def read_defect(self, source: Source, place: Place = ()) -> Defect:
        """Parse the defect at ``place`` in a file, or the whole file. Raises BadInput."""
        defect = read_defect(source, place, self.profiles[REFERENCE].roles, self.actions)
        if not defect.is_shipped:
            self._check_words(source, defect)
        lines = dict(defect.lines)
        for role, written in defect.lines.items():
            if outdated_cells(written, self.roles[role]):
                from kvpoll.spec.migrations.rows import migrated

                lines[role] = migrated(written, self.roles[role], self.edits)
        return dataclasses.replace(defect, lines=lines, values=self.read_values(source, place))

    def words_of(self, role: str, kind: str) -> set[str]:
        """Return the words that a role's rows use or once used, also those of any known defect.

        kind: "guard", "update", "action" or "cause".
        """
        rows = [row for cell in self.roles[role].cells.values() for row in cell]
        rows += [
            line.row for defect in self.defects.values() for _, line in defect.lines.get(role, ())
        ]
        rows += [row for edit in self.edits if edit.role == role for row in edit.was]
        declared = [defect.declared.get(role, NOTHING) for defect in self.defects.values()]
        of_one_defect = {word for words in declared for word in words.words(kind)}
        return {word for row in rows for word in WORDS[kind](row)} - of_one_defect

    def _check_words(self, source: Source, defect: Defect) -> None:
        """Raise BadInput for a word that no known row uses, because no code implements it."""
        for role in defect.more:
            lines = defect.lines.get(role, ())
            for kind, words in WORDS.items():
                known = self.words_of(role, kind)
                for word in defect.declared.get(role, NOTHING).words(kind):
                    if word in known:
                        problem = f"a declared name gives the {kind} {word}, which exists already"
                        raise BadInput(f"{defect.places[role]}: {problem}; choose another name")
                    known.add(word)
                if kind == "cause":
                    known.update(defect.entry.get("causes", ()))
                for _, line in lines:
                    source.require_known(line.place, words(line.row), known, f"{kind} of a {role}")

    def read_values(self, source: Source, place: Place) -> dict[str, Value]:
        """Read the tables ``decisions`` and ``numbers`` at ``place``. Raises BadInput."""
        values = {}
        for section in ("decisions", "numbers"):
            for key, given in source.table(place).get(section, {}).items():
                with source.blames((*place, section, key)):
                    values[key] = self.value(key, given)
        return values

    def value(self, name: str, given: object, timers: Collection[str] = ()) -> Value:
        """Validate and convert the value of a decision, timeout or limit. Raises BadInput.

        timers: further settings, which are the durations of declared timers.
        """
        if name in self.decisions:
            answers = self.decisions[name].answers
            if given not in answers:
                raise BadInput(f"{name} cannot be {given!r}{nearest(given, answers)}")
            return str(given)
        if name not in self.numbers and name not in timers:
            known = (*self.decisions, *self.numbers, *timers)
            raise BadInput(f"unknown decision or number {name!r}{nearest(name, known)}")
        try:
            number = float(str(given))
        except ValueError:
            number = math.nan
        if not 0 <= number < math.inf:
            raise BadInput(f"{name} must be a non-negative number, got {given!r}")
        if name in timers:
            duration_s(name, number)
        return int(number) if number.is_integer() else number

    def sound(self, profile: Profile) -> Profile:
        """Return ``profile``, or raise BadInput if it breaks an inequality of ``limits``.

        Each inequality protects an invariant, and is skipped if a defect of the profile breaks that
        invariant anyway.
        """
        for problem in _breaches(self.limits, profile):
            raise BadInput(problem)
        return profile

    def limit_warnings(self, profile: Profile) -> list[str]:
        """Return a warning for each inequality of ``advised_limits`` that ``profile`` breaks."""
        return list(_breaches(self.advised_limits, profile))


def _breaches(limits: Mapping[str, str], profile: Profile) -> Iterator[str]:
    """Describe each broken inequality, unless a defect breaks its invariant anyway."""
    broken = {name for defect in profile.defects for name in defect.breaks}
    # If a defect sets one of the values, the message points to its file.
    places = {name: defect.places[name] for defect in profile.defects for name in defect.values}
    for invariant, limit in limits.items():
        problem = describe_breach(invariant, limit, profile.number)
        if problem and invariant not in broken and not _was_waived(invariant, profile):
            prefix = next((f"{places[word]}: " for word in limit.split() if word in places), "")
            yield prefix + problem


def _was_waived(invariant: str, profile: Profile) -> bool:
    from kvpoll.spec.migrations.rules import WAIVED

    return any(invariant in WAIVED.get(defect.name, ()) for defect in profile.defects)


def base_of(label: str) -> str:
    """Return the name of the profile that a label starts with."""
    return re.split("[+,]", label, maxsplit=1)[0]


def changes_of(label: str) -> list[str]:
    """Split off the changes in a label, which "," or "+" separates."""
    changes = label[len(base_of(label)) + 1 :]
    return _CHANGE.findall(changes)


def labelled(name: str, changes: Iterable[str]) -> str:
    """Add changes to a label. Defects come first, and the last value of each setting wins."""
    base = base_of(name)
    by_name = {
        change.partition("=")[0]: change for change in (*changes_of(name), *changes) if change
    }
    defects = [change for name, change in by_name.items() if name == change]
    values = sorted(change for name, change in by_name.items() if name != change)
    return f"{base}+{','.join(defects + values)}" if by_name else base


@functools.cache
def load() -> Protocol:
    """Return the bundled protocol with its defects and profiles. It is parsed only once."""
    protocol = _with_engine(parse(Source(SPEC / "protocol.toml")), Source(SPEC / "engine.toml"))
    edits = read_edits(Source(SPEC / "superseded.toml"), protocol.roles, protocol.actions)
    protocol = dataclasses.replace(protocol, edits=edits)
    files = sorted(SHIPPED.glob("*.toml"))
    protocol = protocol.with_defects(protocol.read_defect(Source(file)) for file in files)
    return with_profiles(protocol, Source(SPEC / "profiles.toml"))


def parse(source: Source) -> Protocol:
    """Parse a protocol file. The result has only the reference profile. Raises BadInput.

    The roles of ``ROLE_FILES`` are added, unless the file declares them itself.
    """
    data = source.data
    source.require_forms((), data, _TOP, needed=_TOP, what="a protocol")
    if data["poll"] != POLL_NUMBERS:
        raise source.error(("poll",), f"the poll values must match the engines': {POLL_NUMBERS}")
    actions = dict(source.texts(("action",)))
    decisions = {name: _decision(source, ("decision", name)) for name in data["decision"]}
    numbers = {name: _number(source, ("numbers", name)) for name in data["numbers"]}

    role_sources = {name: Source(SPEC / file) for name, file in ROLE_FILES.items()}
    for role_source in role_sources.values():
        actions |= role_source.texts(("action",))
    roles = {name: read_role(source, name, actions) for name in data["role"]}
    for name, role_source in role_sources.items():
        if name not in roles:
            roles[name] = read_role(role_source, name, actions)
    reference = Profile(
        name=REFERENCE,
        title="the protocol with no defects: every invariant holds under every modelled fault",
        defects=(),
        chosen={},
        values=_reference_values(decisions, numbers),
        roles=roles,
    )

    required = [name for name in Bounds._fields if name not in Bounds._field_defaults]
    forms = dict.fromkeys((*required, "stall_s"), float)
    source.require_forms(("bounds",), data["bounds"], forms, needed=required, what="bounds")
    limits = dict(data["limits"])
    advised_limits = limits.pop("advised", {})
    _check_limits(source, ("limits",), limits, numbers)
    _check_limits(source, ("limits", "advised"), advised_limits, numbers)

    protocol = Protocol(
        actions=actions,
        decisions=decisions,
        numbers=numbers,
        limits=limits,
        advised_limits=advised_limits,
        bounds=Bounds(**data["bounds"], limit_s=reference.limit_s),
        defects={},
        profiles={REFERENCE: reference},
    )
    with source.blames(("limits",)):
        protocol.sound(reference)
    return protocol


def _check_limits(
    source: Source, place: Place, limits: Mapping[str, str], numbers: Iterable[str]
) -> None:
    source.require_forms(place, limits, dict.fromkeys(limits, str))
    source.require_known(place, limits, INVARIANTS, "invariant")
    for invariant, limit in limits.items():
        source.require_known((*place, invariant), re.findall(r"\w+", limit), numbers, "number")


def _with_engine(protocol: Protocol, source: Source) -> Protocol:
    """Add the decisions, timeouts and limits of the simulated engines to the protocol."""
    decisions = {name: _decision(source, ("decision", name)) for name in source.data["decision"]}
    numbers = {name: _number(source, ("numbers", name)) for name in source.data["numbers"]}
    engine = _reference_values(decisions, numbers)
    reference = protocol.profiles[REFERENCE]
    reference = dataclasses.replace(reference, values={**reference.values, **engine}, engine=engine)
    decisions = {**protocol.decisions, **decisions}
    numbers = {**protocol.numbers, **numbers}
    return dataclasses.replace(
        protocol, decisions=decisions, numbers=numbers, profiles={REFERENCE: reference}
    )


def _reference_values(
    decisions: Mapping[str, Decision], numbers: Mapping[str, Number]
) -> dict[str, Value]:
    """Return each decision's first option, and each number's value."""
    values: dict[str, Value] = {
        name: next(iter(decision.answers)) for name, decision in decisions.items()
    }
    return values | {name: number.value for name, number in numbers.items()}


def _decision(source: Source, place: Place) -> Decision:
    answers = dict(source.texts(place, ("asks",), "a decision"))
    asks = answers.pop("asks")
    env = answers.pop("env", "")
    return Decision(asks=asks, env=env, answers=answers, place=source.where(place))


def _number(source: Source, place: Place) -> Number:
    entry = source.table(place)
    source.require_forms(
        place, entry, {"value": float, "says": str, "env": str}, ("value",), "a number"
    )
    return Number(**entry)


def with_profiles(protocol: Protocol, source: Source) -> Protocol:
    """Return a copy of the protocol that also has the profiles of a file. Raises BadInput."""
    # Each profile is added before the next is read, because it may be that one's base.
    for name in source.data:
        profile = _read_profile(protocol, source, name)
        protocol = dataclasses.replace(protocol, profiles={**protocol.profiles, name: profile})
    return protocol


def _read_profile(protocol: Protocol, source: Source, name: str) -> Profile:
    entry = source.data[name]
    source.require_forms((name,), entry, _PROFILE, needed=("title",), what=f"profile {name!r}")
    base_name = entry.get("base", REFERENCE)
    source.require_known((name, "base"), [base_name], protocol.profiles, "profile")
    base = protocol.profiles[base_name]
    without = entry.get("without", {})
    inherited = [defect.name for defect in base.defects]
    source.require_known((name, "without"), without, inherited, "defect of the base")
    added = entry.get("defects", ())
    source.require_known((name, "defects"), added, protocol.defects, "defect")
    settings = entry.get("decisions", {}) | entry.get("numbers", {})

    with source.blames((name,)):
        profile = base
        if without:
            kept = [defect for defect in base.defects if defect.name not in without]
            profile = protocol.profiles[REFERENCE].with_defects(kept).with_values(base.chosen)
        profile = protocol.changed(profile, added, settings)
        protocol.sound(profile)
    return dataclasses.replace(
        profile,
        name=name,
        title=entry["title"],
        upstream=entry.get("upstream", ""),
        base=base.name,
        without=without,
    )
