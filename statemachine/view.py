"""Presents the protocol tables as machines of the ``transitions`` library, for users who want its
callbacks and diagrams.

Facts become triggers and guards become conditions, but every step is still taken by
``Machine.step``. A test compares the two in every reachable state. A view is much slower than the
table, so ranks do not use it.

    view = as_transitions("sender", profile)
    view.machine.on_enter_Failed(page_someone)
    view.offer("RequestOpened", 1)          # or view.model.RequestOpened(1)
    view.state, view.lease                  # "Bootstrapping", "Unreserved"
    view.actions                            # (("ArmDeadline", "bootstrap"),)

A view is one incarnation, and does not check the identity of facts. ``may_<fact>()`` is not
meaningful, because only the step knows its result. Callbacks run after the step is decided, so
``local``, ``lease`` and ``actions`` are already the new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from kvpoll.spec.extras import how_to_install
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.tables import Role
from kvpoll.statemachine.machine import ABSENT, Actions, Machine
from kvpoll.statemachine.roles import STARTS

if TYPE_CHECKING:
    import transitions


class Model:
    """Serves as the default model, and gets one trigger method for each fact."""

    view: View
    state: str


class View:
    """Drives one machine of a role through the ``transitions`` library.

    machine: the library's Machine.
    model: the object that carries the triggers; its ``view`` leads back here.
    local: the whole state, as ``Machine.step`` knows it.
    actions: what the latest fact ordered, as (action name, detail) pairs.
    """

    machine: transitions.Machine

    def __init__(self, role: str, profile: Profile, model: Any) -> None:
        self.table = Machine(role, profile)
        self.model = model
        self.local: Any = STARTS.get(role, ABSENT)
        self.actions: Actions = ()
        self._before = self.local

    @property
    def state(self) -> str:
        """Return the name of the current state; for a room, its poll."""
        return str(self.model.state)

    @property
    def lease(self) -> str | None:
        """Return the lease's state, or None for a role that holds no pages."""
        return str(self.local.lease) if self.table.role.leases else None

    def offer(self, fact: str, detail: Any = None) -> Actions:
        """Take one step and return its actions.

        Raises IllegalFact, in which case nothing has changed and no callback has run. Raises
        BadInput for an unknown fact.
        """
        if fact not in self.table.role.facts:
            known = self.table.role.facts
            raise BadInput(
                f"role {self.table.role.name!r} has no fact {fact!r}{nearest(fact, known)}"
            )
        self.model.trigger(fact, detail)
        return self.actions

    def restore(self, local: Any) -> None:
        """Go to a state without taking a step and without callbacks."""
        self.local = local
        self.actions = ()
        self.machine.set_state(local[0], self.model)

    def take(self, event: Any) -> None:
        """Let the table decide. This is a step's first callback, before the library's change."""
        self._before = self.local
        self.actions = ()
        self.local, self.actions = self.table.step(self.local, event.event.name, _detail(event))

    def recover(self, event: Any) -> None:
        """Handle an error of the library. The table decides if a fact is illegal; a callback that
        raises undoes its step.
        """
        if event.transition is None:
            self.take(event)
        else:
            self.restore(self._before)
            raise event.error


def as_transitions(
    role: str,
    profile: Profile,
    model: Any = None,
    machine_class: Callable[..., transitions.Machine] | None = None,
    **callbacks: Callable[..., Any],
) -> View:
    """Build the machine of ``role`` under ``profile`` with the ``transitions`` library.

    model: object to carry the triggers; its methods ``on_enter_<State>`` are called, as the library
        promises.
    machine_class: what builds the library's machine, for example its GraphMachine.
    callbacks: ``on_enter_<State>``, ``on_exit_<State>``, ``before_state_change`` or
        ``after_state_change``. Facts offered by a callback are taken after the current one. Raises
        ImportError when the library is missing.
    """
    machine_class = machine_class or _library_machine()
    view = View(getattr(role, "name", role), profile, Model() if model is None else model)
    view.model.view = view
    table = view.table.role
    view.machine = machine_class(
        model=view.model,
        states=[{"name": name, "final": name in table.terminal} for name in table.states],
        initial=table.states[0],
        transitions=[*_transitions(view)],
        auto_transitions=False,
        send_event=True,
        queued=True,
        prepare_event=view.take,
        on_exception=view.recover,
    )
    hooks = [f"on_{when}_{state}" for when in ("enter", "exit") for state in table.states]
    for name, callback in callbacks.items():
        if name in ("before_state_change", "after_state_change"):
            getattr(view.machine, name).append(callback)
        elif name in hooks:
            getattr(view.machine, name)(callback)
        else:
            raise BadInput(f"unknown callback {name!r}{nearest(name, hooks)}")
    return view


def _library_machine() -> type[transitions.Machine]:
    try:
        import transitions
    except ImportError:
        raise ImportError(
            f"a view needs transitions, which is not installed: {how_to_install('transitions')}"
        ) from None
    return transitions.Machine


def _transitions(view: View) -> Iterator[dict[str, Any]]:
    """Yield the transitions of the library for each state and fact.

    Their guards are only shown in diagrams.

    A fact that changes no state under this profile gets one too, so that the library knows its
    name.
    """
    role = view.table.role
    for fact in role.facts:
        moves_lease = any((lease, fact) in role.cells for lease in role.leases)
        has_transition = False
        for state in role.states:
            for target, guards in _targets(role, state, fact, moves_lease).items():
                has_transition = True
                yield {
                    "trigger": fact,
                    "source": state,
                    # Without a destination, the library calls no exit or entry callback.
                    "dest": None if target == state else target,
                    "conditions": _leads(view, target, guards),
                }
        if not has_transition:
            yield {"trigger": fact, "source": role.states[0], "dest": None}


def _targets(role: Role, state: str, fact: str, moves_lease: bool) -> dict[str, tuple[str, ...]]:
    """Return the states to which a fact may lead, each with the guards to show."""
    # The rows are reversed so that the first row for a target provides its guards.
    sources = [each for each in (state, *role.declared.substates) if role.poll_of(each) == state]
    rows = reversed([row for source in sources for row in role.rows(source, fact)])
    direct = {role.poll_of(row.to) or state: row.guards for row in rows if not row.end}
    if not direct and not moves_lease:
        return {}
    through_pairs = {}
    for poll, lease in role.cells:
        if lease in role.leases and role.poll_of(poll) in (state, *direct):
            for row in role.rows(poll, lease):
                if role.poll_of(row.to) in role.states:
                    through_pairs[role.poll_of(row.to)] = row.guards
    return {state: (), **through_pairs, **direct}


def _leads(view: View, to: str, guards: tuple[str, ...]) -> Callable[[Any], bool]:
    """Make the condition "the table has chosen this state", named after the row's guards."""

    def leads(event: Any) -> bool:
        return bool(view.local[0] == to)

    leads.__name__ = ", ".join(guards) or "always"
    return leads


def _detail(event: Any) -> Any:
    return event.args[0] if event.args else event.kwargs.get("detail")
