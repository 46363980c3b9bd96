"""Proves every claim under a profile, and gives each property its verdict."""

from __future__ import annotations

import os
import shlex
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from kvpoll.proof import scope, unused_rows
from kvpoll.proof.claims import CLAIMS, claims_of
from kvpoll.proof.results import ProofResult, PropertyResult, TableResult
from kvpoll.proof.verdicts import ClaimResult, not_proved, prove_claim
from kvpoll.sim.campaigns.plan import chosen_profile
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.spec.protocol import REFERENCE, Profile, load

Name = tuple[str, str]
"""Names a role and one of its properties."""


def prove(
    profile: str = REFERENCE,
    *,
    adapter: str = "",
    defects: Sequence[str | os.PathLike[str]] = (),
) -> ProofResult:
    """Prove that the protocol is safe, and neither hangs nor leaks.

    * profile: the protocol variant (``--profile``), such as "reference+waiting_timeout_s=30".
    * adapter: use the settings of "vllm" or "sglang" (``--adapter``).
    * defects: changes to the profile, by name or path (``--defect``).

    The result is true only if every property is proved, and every row of yours can fire. A row that
    cannot is also an UncheckedWarning. Raises BadInput for an unknown name or an invalid file.
    """
    if isinstance(defects, str | os.PathLike):
        defects = [defects]
    result = prove_quietly(profile, adapter, [os.fspath(defect) for defect in defects])
    for text in result.warnings:
        warnings.warn(text, UncheckedWarning, stacklevel=2)
    return result


def prove_quietly(
    profile: str,
    adapter: str,
    defects: Sequence[str],
    on_part: Callable[[str], object] = lambda role: None,
) -> ProofResult:
    """Do ``prove`` without issuing warnings. ``on_part`` gets the name of each part in turn."""
    chosen = chosen_profile(load(), profile, defects, adapter=adapter)
    command = ["kvpoll", "prove", "--profile", profile]
    if adapter:
        command += ["--adapter", adapter]
    for name in defects:
        command += ["--defect", name]
    return replace(prove_profile(chosen, on_part), repeat=shlex.join(command))


def prove_profile(
    profile: Profile,
    on_part: Callable[[str], object] = lambda role: None,
    only_changed: bool = False,
) -> ProofResult:
    """Prove every claim, and collect the verdicts by the part that they are about.

    only_changed: leave out the claims that are the reference's.
    """
    obstacles = tuple(scope.obstacles(profile))
    by_role: dict[str, list[ClaimResult]] = {}
    verdicts: dict[Name, PropertyResult] = {}
    for claim in claims_of(profile) if scope.uses_tables(profile) else ():
        if only_changed and not scope.differs(claim):
            continue
        on_part(claim.role)
        result = prove_claim(claim)
        by_role.setdefault(claim.role, []).append(result)
        verdicts |= {(found.role, found.name): found for found in result.properties}
        verdicts |= _without_premises(result, verdicts)
    if obstacles:
        verdicts = {name: _withdrawn(found) for name, found in verdicts.items()}

    tables = [
        TableResult(
            role=role,
            scope=results[0].claim.scope,
            properties=tuple(found for found in verdicts.values() if found.role == role),
            unreached=unused_rows.unreached(results),
        )
        for role, results in by_role.items()
    ]
    # The last claim about a part assumes most, so its steps are closest to those of a real rank.
    unused = [text for *_, last in by_role.values() for text in unused_rows.warnings_for(last)]
    assumptions = [assumption for kind in CLAIMS for assumption in kind.assumptions]
    return ProofResult(
        profile=profile.name,
        tables=tuple(tables),
        obstacles=obstacles,
        assumptions=tuple(dict.fromkeys(assumptions)),
        repeat="",
        warnings=tuple(unused),
    )


def _without_premises(
    result: ClaimResult, verdicts: Mapping[Name, PropertyResult]
) -> dict[Name, PropertyResult]:
    """Take back each proof that relies on a property which is not proved."""
    claim = result.claim
    withdrawn: dict[Name, PropertyResult] = {}
    for dependent, role, premise in claim.relies_on:
        name = claim.role, dependent.name
        current = {**verdicts, **withdrawn}
        needed = current[role, premise.name]
        if current[name].verdict == "proved" and needed.verdict != "proved":
            reason = f"it relies on {premise.name} of the {role}"
            withdrawn[name] = not_proved(claim, dependent, reason)
    return withdrawn


def _withdrawn(found: PropertyResult) -> PropertyResult:
    """Take back a proof under a profile with obstacles. A counterexample stays valid."""
    if found.verdict == "violated":
        return found
    return replace(found, verdict="not proved")
