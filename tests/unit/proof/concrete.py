"""Compares one concrete step with the proof: its assumptions, its invariant and its symbolic step."""

import functools
import operator
from fractions import Fraction

import z3

from kvpoll.proof.claims.rooms import ranks_in
from kvpoll.proof.induction import Induction
from kvpoll.proof.symbolic.solver import EMPTY, size
from kvpoll.proof.symbolic.templates import Variable, bindings
from kvpoll.proof.symbolic.values import Count, Mask, Text
from kvpoll.spec.protocol import REFERENCE, load

MEANINGS = {
    z3.IntVal: int,
    z3.Q: Fraction,
    z3.Not: operator.not_,
    z3.And: lambda *conditions: all(conditions),
    z3.Or: lambda *conditions: any(conditions),
    z3.SetAdd: lambda members, member: members | {member},
    z3.SetUnion: operator.or_,
    z3.SetIntersect: operator.and_,
    z3.SetDifference: operator.sub,
    size: len,
}
"""Z3's functions on Python's sets and integers. The others are Python's own operators."""


@functools.cache
def induction_of(kind):
    induction = Induction(kind(load().profile(REFERENCE)))
    assert list(induction.doubts()) == []
    return induction


def evaluate(term, values):
    if type(term) is not tuple:
        return term
    if term in values:
        return values[term]
    function, *arguments = term
    return MEANINGS.get(function, function)(*[evaluate(part, values) for part in arguments])


def agrees(symbolic, concrete, values):
    if type(symbolic) is Count:
        return evaluate(symbolic.term, values) == concrete
    if type(symbolic) is Mask:
        return evaluate(symbolic.term, values) == set(ranks_in(concrete))
    if isinstance(symbolic, tuple):
        return all(agrees(*pair, values) for pair in zip(symbolic, concrete, strict=True))
    is_unknown_text = isinstance(symbolic, str) and type(symbolic) is not str
    return isinstance(concrete, str) if is_unknown_text else symbolic == concrete


def fits(template, detail):
    if isinstance(template, Variable):
        return type(detail) is template.kind.imitated
    if isinstance(template, tuple) and isinstance(detail, tuple):
        return len(template) == len(detail) and all(map(fits, template, detail))
    return template == detail


@functools.cache
def checked_step(kind, situation, fact, detail):
    """Take a concrete step, and assert that the proof has covered it."""
    induction = induction_of(kind)
    claim = induction.claim
    shapes = [shape for shape in claim.details(fact) if fits(shape, detail)]
    assert shapes, f"the proof does not know {fact} with {detail!r}"
    concrete = claim.advance(situation, fact, detail)
    assert concrete is not None, f"an assumption excludes {fact} {detail} in {situation}"
    assert concrete.violated == ()

    template = claim.template_of(situation)
    values = {EMPTY: set()}
    for variable, value in bindings((template, shapes[0]), (situation, detail)):
        if variable.kind is not Text:
            values[variable.term] = set(ranks_in(value)) if variable.kind is Mask else value
    [symbolic] = [
        transition
        for path, transition in induction.transitions(template, fact, shapes[0])
        if all(evaluate(condition, values) for condition in path.conditions)
    ]
    is_same = agrees(symbolic, concrete, values)
    assert is_same, f"the symbolic step differs from {concrete.step}"

    if concrete.situation is not None:
        for lemma in induction.invariant[claim.template_of(concrete.situation)]:
            assert lemma(*concrete.situation)
    return concrete
