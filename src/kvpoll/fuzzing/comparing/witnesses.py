"""The recorded cases of the engines' known bugs. Many need more than any case of the sweep has."""

from __future__ import annotations

import tomllib
from importlib.resources import files

import msgspec

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.generation.deployments import Deployments
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.refusals import obstacle


def witnesses_for(driver: type[Cluster]) -> list[Case]:
    """Return those of a driver's engine that it can run, with the user's flags."""
    by_engine = tomllib.loads((files("kvpoll.spec") / "witnesses.toml").read_text(encoding="utf-8"))
    engine, _, _ = driver.title.partition(" ")
    deployments = Deployments(driver)
    cases = []
    for text in by_engine.get(engine, ()):
        case = msgspec.structs.replace(msgspec.json.decode(text, type=Case), given=driver.given)
        if deployments.follows_flags(case) and not obstacle(driver, case):
            cases.append(case)
    return cases
