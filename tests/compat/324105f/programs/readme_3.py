from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Fact, Incarnation
from kvpoll.statemachine import Machines

protocol = load()
sender = Machines(protocol, protocol.profile("reference")).sender
who = Incarnation(room=4711, attempt=0, epoch=0)
room, actions = sender.step_room(sender.absent(who), Fact("RequestOpened", who, 1))
room, actions = sender.step_room(room, Fact("DestinationRegistered", who, (0, 1)))
print(room.local.poll, actions)  # WaitingForInput, (CancelDeadline bootstrap, ArmDeadline transfer)
