"""The reference protocol, the defects that engines shipped, and the profiles that combine them.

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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvpoll.spec.adapters import adapter_named
from kvpoll.spec.defects import SHIPPED, Defect, patched, read_defect
from kvpoll.spec.invariants import INVARIANTS, Bounds, Invariant
from kvpoll.spec.rows import WORDS
from kvpoll.spec.rule_migration import RULES, rules_among
from kvpoll.spec.source import BadInput, Place, Source, nearest
from kvpoll.spec.tables import Role, read_role
from kvpoll.spec.vocabulary import POLL_NUMBERS

SPEC: Final = Path(__file__).parent
REFERENCE: Final = "reference"

Value = str | int | float

ROLE_FILES: Final = {"attempt": "attempts.toml", "ending": "endings.toml"}
"""The roles whose tables have files of their own."""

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
    """A policy that is implemented in code, outside the tables.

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
    """A timeout or limit, in the unit that its name ends with. says: its description. env: SGLang's
    variable for it.
    """

    value: float
    says: str = ""
    env: str = ""


@dataclass(frozen=True)
class Profile:
    """One variant of the protocol: the reference with some defects and settings. ``profile[name]``
    returns a value.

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
        """The names of the settings of ``engine.toml`` in which this profile differs from the
        reference.
        """
        return [name for name, value in self.engine.items() if self.values[name] != value]

    @property
    def hooks(self) -> list[str]:
        """The names of the hook classes that this profile's defects need."""
        return list(dict.fromkeys(name for defect in self.defects for name in defect.hooks))

    def __getitem__(self, decision: str) -> Value:
        return self.values[decision]

    def number(self, name: str) -> float:
        """A timeout or limit, in the unit that its name ends with (``_s``: seconds). Raises
        KeyError if unknown.
        """
        return float(self.values[name])

    def with_values(self, values: Mapping[str, Value]) -> Profile:
        """A copy with these decisions, timeouts or limits. It does not validate them;
        ``Protocol.changed`` does.
        """
        if not values:
            return self
        assert values.keys() <= self.values.keys(), values
        name = labelled(self.name, [f"{key}={value}" for key, value in sorted(values.items())])
        return dataclasses.replace(
            self, name=name, chosen={**self.chosen, **values}, values={**self.values, **values}
        )

    def with_adapter(self, name: str, given: Iterable[str] = ()) -> Profile:
        """A copy with the default timeouts and limits of an adapter, except those that the profile
        sets itself.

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
        """A copy with these defects added. Raises BadInput, naming both, if two defects contradict
        each other.
        """
        profile = self
        for defect in defects:
            before, roles = profile.defects, dict(profile.roles)
            for other in before:
                for key, value in other.values.items():
                    if defect.values.get(key, value) != value:
                        problem = f"{key} contradicts defect {other.name!r} ({other.places[key]})"
                        raise BadInput(f"{defect.places[key]}: {problem}")
            for name in defect.more:
                roles[name] = patched(roles[name], defect, before)
            chosen = {
                key: value for key, value in profile.chosen.items() if key not in defect.values
            }
            values, label = (
                {**profile.values, **defect.values},
                labelled(profile.name, [defect.name]),
            )
            profile = dataclasses.replace(
                profile,
                name=label,
                defects=(*before, defect),
                chosen=chosen,
                values=values,
                roles=roles,
            )
        return profile

    @property
    def timeouts_s(self) -> float:
        """The longest that a request can take, in seconds, if none of its timeouts is renewed."""
        return sum(
            self.number(f"{name}_timeout_s") for name in ("bootstrap", "admission", "waiting")
        )

    @property
    def limit_s(self) -> float:
        """The overall time limit of a request, in seconds. It is never shorter
        than ``timeouts_s``.
        """
        return max(self.number("request_timeout_s"), self.timeouts_s)

    @functools.cached_property
    def digest(self) -> str:
        """A hash of the tables and values in effect. Comments and defects outside the profile do
        not change it.
        """
        rows = [
            (role.name, *key, *(row[:6] for row in cell))
            for role in self.roles.values()
            for key, cell in role.cells.items()
        ]
        values = [
            (name, value) for name, value in self.values.items() if self.engine.get(name) != value
        ]
        values += [("hooks", name) for name in self.hooks]
        return hashlib.sha256(repr((sorted(rows), sorted(values))).encode()).hexdigest()[:12]


@dataclass(frozen=True)
class Protocol:
    """The parsed contents of ``protocol.toml``, ``defects/`` and ``profiles.toml``. It is
    immutable; see ``load``.

    actions: action name -> description.
    numbers: the timeouts and limits, with the reference's values.
    limits: invariant id -> an inequality between timeouts that the invariant depends on.
    bounds: the time bounds of the invariants.
    invariants: the invariants that runs check, by id.
    hooks: the hook classes that the user has loaded, by name.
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

    @property
    def roles(self) -> Mapping[str, Role]:
        """The tables of the reference, by role."""
        return self.profiles[REFERENCE].roles

    def profile(self, label: str, adapter: str = "") -> Profile:
        """The profile for a label such as "reference" or "reference+DEFECT,NAME=VALUE".

        ``adapter`` ("vllm" or "sglang") adds that adapter's default timeouts and limits. Raises
        BadInput for an unknown name, an invalid value or contradicting defects.
        """
        name = label.partition("+")[0]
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
        """A copy of ``profile`` with more defects, by name, and other decisions, timeouts or
        limits.
        Raises BadInput.
        """
        known = {defect.name for defect in profile.defects}
        profile = profile.with_defects(self.defect(name) for name in defects if name not in known)
        rules = rules_among(values or {})
        for rule, value in rules.items():
            profile = self._with_rule(profile, rule, value)
        read = {
            key: self.value(key, given) for key, given in (values or {}).items() if key not in rules
        }
        return profile.with_values(
            {key: value for key, value in read.items() if profile.values[key] != value}
        )

    def _with_rule(self, profile: Profile, rule: str, value: str) -> Profile:
        """Apply a rule of the first release to a profile, which adds or removes one defect. Raises
        BadInput.
        """
        if value not in RULES[rule]:
            raise BadInput(f"{rule} cannot be {value!r}{nearest(value, RULES[rule])}")
        wanted = RULES[rule][value]
        defects = [
            each
            for each in profile.defects
            if each.name == wanted or each.name not in RULES[rule].values()
        ]
        defects += (
            [self.defect(wanted)]
            if wanted and wanted not in (each.name for each in defects)
            else []
        )
        if tuple(defects) == profile.defects:
            return profile
        built = self.profiles[REFERENCE].with_defects(defects).with_values(profile.chosen)
        parts = {name: getattr(built, name) for name in ("defects", "chosen", "values", "roles")}
        return dataclasses.replace(
            profile, name=labelled(profile.name, [f"{rule}={value}"]), **parts
        )

    def bounds_of(self, profile: Profile) -> Bounds:
        """The invariants' time bounds for a run, extended by as much as its label raises the
        profile's timeouts.
        """
        named = self.profiles.get(profile.name.partition("+")[0], profile)
        announced_s = profile.number("announced_timeout_s") - named.number("announced_timeout_s")
        return self.bounds._replace(
            end_s=self.bounds.end_s + max(0.0, profile.timeouts_s - named.timeouts_s),
            ownerless_s=self.bounds.ownerless_s + max(0.0, announced_s),
            limit_s=profile.limit_s,
            pulls=profile["transfer"] == "pull",
            engine_stall_s=profile.number("engine_stall_s"),
            heartbeat_s=profile.number("heartbeat_interval_s"),
            failover_s=profile.number("failover_wait_s"),
        )

    def defect(self, name: str) -> Defect:
        """The defect of that name. Raises BadInput with the nearest one."""
        if name not in self.defects:
            raise BadInput(f"unknown defect {name!r}{nearest(name, self.defects)}")
        return self.defects[name]

    def with_defects(self, defects: Iterable[Defect]) -> Protocol:
        """A copy in which these defects can be used by name. Raises BadInput if a name is already
        taken.
        """
        known = dict(self.defects)
        for defect in defects:
            if known.setdefault(defect.name, defect).file != defect.file:
                problem = f"defect {defect.name!r} is already defined ({known[defect.name].file})"
                raise BadInput(f"{defect.places['title']}: {problem}")
        return dataclasses.replace(self, defects=known)

    def with_invariants(self, invariants: Iterable[Invariant]) -> Protocol:
        """A copy whose runs also check these invariants. Raises BadInput if an id is
        already taken.
        """
        known = dict(self.invariants)
        for invariant in invariants:
            if known.setdefault(invariant.id, invariant) is not invariant:
                raise BadInput(f"two invariants are named {invariant.id!r}; rename yours")
        return dataclasses.replace(self, invariants=known)

    def with_files(self, files: Iterable[str]) -> Protocol:
        """A copy that also has the defects in these files; "FILE#NAME" picks one of several. Raises
        BadInput.
        """
        parts = [file.partition("#") for file in files]
        return self.with_defects(
            [
                self.read_defect(Source(Path(path)), ("defect", name) if name else ())
                for path, _, name in parts
            ]
        )

    def read_defect(self, source: Source, place: Place = ()) -> Defect:
        """Parse and validate the defect at ``place`` in a file, by default the whole file. Raises
        BadInput.
        """
        defect = read_defect(source, place, self.profiles[REFERENCE].roles, self.actions)
        if not defect.is_shipped:
            self._check_words(source, defect)
        return dataclasses.replace(defect, values=self.read_values(source, place))

    def words_of(self, role: str, kind: str) -> set[str]:
        """The words that a role's rows use, in the reference or in any known defect.

        kind: "guard", "update", "action" or "cause".
        """
        rows = [row for cell in self.roles[role].cells.values() for row in cell]
        rows += [
            line.row for defect in self.defects.values() for _, line in defect.lines.get(role, ())
        ]
        return {word for row in rows for word in WORDS[kind](row)}

    def _check_words(self, source: Source, defect: Defect) -> None:
        """Raise BadInput if a user's defect uses a word that no known row of the role uses: no code
        implements it.
        """
        for role, lines in defect.lines.items():
            for kind, words in WORDS.items():
                known = self.words_of(role, kind) | set(
                    defect.entry.get("causes", ()) if kind == "cause" else ()
                )
                for _, line in lines:
                    source.require_known(line.place, words(line.row), known, f"{kind} of a {role}")

    def read_values(self, source: Source, place: Place) -> dict[str, Value]:
        """The validated entries of the tables ``decisions`` and ``numbers`` at ``place`` in a file.
        Raises BadInput.
        """
        values = {}
        for section in ("decisions", "numbers"):
            for key, given in source.table(place).get(section, {}).items():
                with source.blames((*place, section, key)):
                    values[key] = self.value(key, given)
        return values

    def value(self, name: str, given: object) -> Value:
        """Validate and convert the value of a decision, timeout or limit. Raises BadInput for a bad
        name or value.
        """
        if name in self.decisions:
            answers = self.decisions[name].answers
            if given not in answers:
                raise BadInput(f"{name} cannot be {given!r}{nearest(given, answers)}")
            return str(given)
        if name not in self.numbers:
            known = (*self.decisions, *self.numbers)
            raise BadInput(f"unknown decision or number {name!r}{nearest(name, known)}")
        try:
            number = float(str(given))
        except ValueError:
            number = math.nan
        if not 0 <= number < math.inf:
            raise BadInput(f"{name} must be a non-negative number, got {given!r}")
        return int(number) if number.is_integer() else number

    def sound(self, profile: Profile) -> Profile:
        """Return ``profile`` if its timeouts satisfy the inequalities in ``limits``. Raises
        BadInput otherwise.

        Each inequality protects an invariant, and is skipped if a defect of the profile breaks that
        invariant anyway.
        """
        broken = {name for defect in profile.defects for name in defect.breaks}
        for invariant, limit in self.limits.items():
            less, more = limit.split(" < ")
            if invariant not in broken and not _amount(less, profile) < _amount(more, profile):
                problem = f"{limit} is {_amount(less, profile):g} < {_amount(more, profile):g}"
                places = {
                    name: each.places[name] for each in profile.defects for name in each.values
                }
                blamed = next((f"{places[word]}: " for word in limit.split() if word in places), "")
                raise BadInput(
                    f"{blamed}{problem}, so {invariant} breaks: {INVARIANTS[invariant].sentence}"
                )
        return profile


def _amount(text: str, profile: Profile) -> float:
    """Evaluate "a + b * c", where each name is a timeout or limit of the profile."""
    return sum(
        math.prod(profile.number(name) for name in part.split(" * ")) for part in text.split(" + ")
    )


def changes_of(label: str) -> list[str]:
    """The changes in a label, which "," or "+" separates. The sign in a number (1e+3) is not a
    separator.
    """
    return re.findall(
        r"[^,+=]+=\+?[\d.]+[eE]\+\d+|[^,+=]+=\+[^,+]*|[^,+]+", label.partition("+")[2]
    )


def labelled(name: str, changes: Iterable[str]) -> str:
    """Add changes to a label. Defects come first, and the last value of each setting wins."""
    base = name.partition("+")[0]
    by_name = {
        change.partition("=")[0]: change for change in (*changes_of(name), *changes) if change
    }
    defects = [change for name, change in by_name.items() if name == change]
    values = sorted(change for name, change in by_name.items() if name != change)
    return f"{base}+{','.join(defects + values)}" if by_name else base


@functools.cache
def load() -> Protocol:
    """The bundled protocol with all its defects and profiles. It is parsed once per process."""
    protocol = _with_engine(parse(Source(SPEC / "protocol.toml")), Source(SPEC / "engine.toml"))
    files = sorted(SHIPPED.glob("*.toml"))
    protocol = protocol.with_defects(protocol.read_defect(Source(file)) for file in files)
    return with_profiles(protocol, Source(SPEC / "profiles.toml"))


def parse(source: Source) -> Protocol:
    """Parse a protocol file. The result has only the reference profile and no defects. Raises
    BadInput.

    The roles of ``ROLE_FILES`` are added, unless the file declares them itself.
    """
    data = source.data
    source.require_forms((), data, _TOP, _TOP, "a protocol")
    if data["poll"] != POLL_NUMBERS:
        raise source.error(("poll",), f"the poll values must match the engines': {POLL_NUMBERS}")
    actions = source.texts(("action",))
    decisions = {name: _decision(source, ("decision", name)) for name in data["decision"]}
    numbers = {name: _number(source, ("numbers", name)) for name in data["numbers"]}
    bundled = {name: Source(SPEC / file) for name, file in ROLE_FILES.items()}
    for each in bundled.values():
        actions = {**actions, **each.texts(("action",))}
    roles = {name: read_role(source, name, actions) for name in data["role"]}
    roles |= {
        name: read_role(each, name, actions) for name, each in bundled.items() if name not in roles
    }
    values = _first_answers(decisions, numbers)
    reference = Profile(
        REFERENCE,
        "the protocol with no defects: every invariant holds under every modelled fault",
        (),
        {},
        values,
        roles,
    )
    stated = [name for name in Bounds._fields if name not in Bounds._field_defaults]
    source.require_forms(
        ("bounds",), data["bounds"], dict.fromkeys((*stated, "stall_s"), float), stated, "bounds"
    )
    source.require_known(("limits",), source.texts(("limits",)), INVARIANTS, "invariant")
    for invariant, limit in data["limits"].items():
        source.require_known(("limits", invariant), re.findall(r"\w+", limit), numbers, "number")
    bounds = Bounds(**data["bounds"], limit_s=reference.limit_s)
    protocol = Protocol(
        actions, decisions, numbers, data["limits"], bounds, {}, {REFERENCE: reference}
    )
    with source.blames(("limits",)):
        protocol.sound(reference)
    return protocol


def _with_engine(protocol: Protocol, source: Source) -> Protocol:
    """Add the decisions, timeouts and limits of the simulated engines to the protocol."""
    decisions = {name: _decision(source, ("decision", name)) for name in source.data["decision"]}
    numbers = {name: _number(source, ("numbers", name)) for name in source.data["numbers"]}
    engine, reference = _first_answers(decisions, numbers), protocol.profiles[REFERENCE]
    reference = dataclasses.replace(reference, values={**reference.values, **engine}, engine=engine)
    decisions, numbers = {**protocol.decisions, **decisions}, {**protocol.numbers, **numbers}
    return dataclasses.replace(
        protocol, decisions=decisions, numbers=numbers, profiles={REFERENCE: reference}
    )


def _first_answers(
    decisions: Mapping[str, Decision], numbers: Mapping[str, Number]
) -> dict[str, Value]:
    """The reference's values."""
    values: dict[str, Value] = {
        name: next(iter(decision.answers)) for name, decision in decisions.items()
    }
    return values | {name: number.value for name, number in numbers.items()}


def _decision(source: Source, place: Place) -> Decision:
    answers = dict(source.texts(place, ("asks",), "a decision"))
    return Decision(answers.pop("asks"), answers.pop("env", ""), answers, source.where(place))


def _number(source: Source, place: Place) -> Number:
    entry = source.table(place)
    source.require_forms(
        place, entry, {"value": float, "says": str, "env": str}, ("value",), "a number"
    )
    return Number(**entry)


def with_profiles(protocol: Protocol, source: Source) -> Protocol:
    """A copy of the protocol that also has the profiles of a file. Raises BadInput."""
    for name, entry in source.data.items():
        place = (name,)
        source.require_forms(place, entry, _PROFILE, ("title",), f"profile {name!r}")
        source.require_known(
            (name, "base"), [entry.get("base", REFERENCE)], protocol.profiles, "profile"
        )
        base, without = protocol.profiles[entry.get("base", REFERENCE)], entry.get("without", {})
        source.require_known(
            (name, "without"),
            without,
            (defect.name for defect in base.defects),
            "defect of the base",
        )
        source.require_known(
            (name, "defects"), entry.get("defects", ()), protocol.defects, "defect"
        )
        kept = [defect for defect in base.defects if defect.name not in without]
        with source.blames(place):
            start = (
                protocol.profiles[REFERENCE].with_defects(kept).with_values(base.chosen)
                if without
                else base
            )
            profile = protocol.sound(
                protocol.changed(
                    start,
                    entry.get("defects", ()),
                    entry.get("decisions", {}) | entry.get("numbers", {}),
                )
            )
        about = {
            "title": entry["title"],
            "upstream": entry.get("upstream", ""),
            "base": base.name,
            "without": without,
        }
        profile = dataclasses.replace(profile, name=name, **about)
        protocol = dataclasses.replace(protocol, profiles={**protocol.profiles, name: profile})
    return protocol
