-------------------------------- MODULE Pair --------------------------------
(* One request between one prefill rank (P) and one decode rank (D).

   What a room does when it hears a fact stands in Tables.tla, which tla.py writes from the protocol and one
   profile. This module says what the names in the tables mean, what the ranks do around their rooms, what the network
   may do, and what must hold. It shares no line of code with the ranks, the explorer or the invariants of kvpoll.

   To read it, begin at Next, at the end. README.md beside it says what is left out. *)
EXTENDS Integers, Sequences, TLC, Tables

VARIABLES
  rank,   \* side -> what this rank knows: Nothing and NewRank below, in one record
  mail,   \* side -> messages on their way to it, in order
  write,  \* the one write from P's pages into D's: "none", "posted", or "failed", which may still place bytes
  told,   \* sides that the router has told to give up, and that have not heard it yet
  left,   \* how many faults may still come
  broken  \* what the last step has violated of S3, S4 and S10

Sides == {"P", "D"}
Other == [P |-> "D", D |-> "P"]
Table == [P |-> Sender, D |-> Receiver]

\* A room of which nothing is known. With one peer and one write, every mask and count of the protocol is yes or no.
Nothing == [
  poll |-> "Absent", lease |-> "Unreserved",
  arrived |-> FALSE,    \* P: D's addresses have come; D: P's success has
  contacted |-> FALSE,  \* D: P's endpoint is known
  drained |-> FALSE,    \* D: P has said that it writes no more
  writing |-> FALSE,    \* P: a write is posted and not settled
  owned |-> FALSE, cleared |-> FALSE, asked |-> FALSE, failed |-> FALSE,
  peer |-> FALSE]       \* the rank can send to its peer about this room

\* stage: where the request stands in the scheduler. gone: the room was cleared once.
NewRank == [
  stage |-> "New", looking |-> FALSE, aborted |-> FALSE, halted |-> FALSE,
  timers |-> {}, pages |-> FALSE, gone |-> FALSE]

Fold(Op(_, _), start, items) ==
  LET upto[i \in 0 .. Len(items)] == IF i = 0 THEN start ELSE Op(upto[i - 1], items[i]) IN upto[Len(items)]

\* ------------------------------------------------------------------------------- what the names in the tables mean

Holds(guard, r, detail) ==
  CASE guard \in {"needs_no_destination", "other_ranks_live", "they_have_answered"} -> FALSE
    [] guard \in {"arrival_completes"} -> TRUE
    [] guard = "destinations_are_complete" -> r.arrived
    [] guard = "abort_was_asked" -> r.asked
    [] guard = "was_last_write" -> r.writing
    [] guard = "no_write_outstanding" -> ~r.writing
    [] guard = "is_owned" -> r.owned
    [] guard = "was_cleared" -> r.cleared
    [] guard = "has_routes" -> r.contacted
    [] guard = "outcome_is_failed" -> detail = "Failed"
    [] guard = "outcome_is_success" -> detail = "Success"
    [] guard = "response_completes" -> detail = "Success" /\ r.contacted
    [] guard = "is_not_committed" -> r.poll = "Success" /\ ~r.cleared
    [] guard = "memory_is_exposed" -> r.lease = "Exposed"
    [] guard = "memory_is_back" -> r.lease \notin {"Reserved", "Exposed", "Draining", "Quarantined"}
    [] guard = "all_have_drained" -> r.contacted => r.drained
    [] guard = "remembers_success" -> ~r.failed
    [] OTHER -> guard = "timer_is_" \o detail

Noted(r, update) ==
  CASE update = "mark_owned" -> [r EXCEPT !.owned = TRUE]
    [] update = "mark_cleared" -> [r EXCEPT !.cleared = TRUE]
    [] update = "note_expected" -> r
    [] update \in {"note_arrival", "note_response"} -> [r EXCEPT !.arrived = TRUE]
    [] update = "note_abort" -> [r EXCEPT !.asked = TRUE]
    [] update = "note_routes" -> [r EXCEPT !.contacted = TRUE]
    [] update = "note_drain" -> [r EXCEPT !.drained = TRUE]
    [] update = "count_write" -> [r EXCEPT !.writing = TRUE]
    [] update = "uncount_write" -> [r EXCEPT !.writing = FALSE]
    [] update = "forget" -> Nothing @@ r

Say(r, message) == IF r.peer THEN [r EXCEPT !.sent = Append(@, message)] ELSE r

Done(r, order) ==
  LET name == order[1] word == order[2] IN
  CASE name = "ArmDeadline" -> [r EXCEPT !.timers = @ \union {word}]
    [] name = "CancelDeadline" -> [r EXCEPT !.timers = @ \ {word}]
    [] name \in {"NotifyDecode", "AnswerDecode"} -> Say(r, <<"Status", word>>)
    [] name = "AcknowledgeAbort" -> [r EXCEPT !.sent = Append(@, <<"AbortAck", "">>)]
    [] name = "NotifyPrefill" -> Say(r, <<"Abort", "">>)
    [] name = "SendMetadata" -> Say(r, <<"Metadata", "">>)
    [] name = "ReleasePages" -> [r EXCEPT !.pages = FALSE]
    [] name = "QuarantinePages" -> r
    [] name = "RejectRequest" -> [r EXCEPT !.stage = "Done"]

\* ------------------------------------------------------------------------------- a room hears a fact

\* The first row whose guards hold, in a sequence of none or one.
Row(rows, r, detail) ==
  LET fits == {i \in DOMAIN rows : \A j \in DOMAIN rows[i].guards :
                 Holds(rows[i].guards[j][1], r, detail) = rows[i].guards[j][2]}
  IN IF fits = {} THEN <<>> ELSE <<rows[CHOOSE i \in fits : \A j \in fits : i <= j]>>

Take(r, row) ==
  LET noted == Fold(Noted, r, row.updates)
      moved == IF row.to = "" THEN noted
               ELSE IF row.is_lease THEN [noted EXCEPT !.lease = row.to] ELSE [noted EXCEPT !.poll = row.to]
  IN [moved EXCEPT !.failed = @ \/ row.fails, !.orders = @ \o row.orders]

Offer(r, rows, detail) ==
  LET row == Row(rows, r, detail)
  IN IF row = <<>> \/ row[1].is_illegal THEN [r EXCEPT !.legal = FALSE] ELSE Take(r, row[1])

\* Poll and lease may go on by themselves, until no row of their pair applies.
RECURSIVE Settle(_, _)
Settle(table, r) ==
  LET row == IF r.lease \in DOMAIN table[r.poll] THEN Row(table[r.poll][r.lease], r, "") ELSE <<>>
  IN IF row = <<>> THEN r ELSE Settle(table, Take(r, row[1]))

Step(s, r, fact, detail) ==
  LET polled == Offer(r, Table[s][r.poll][fact], detail)
      leased == IF fact \in DOMAIN Table[s][polled.lease] THEN Offer(polled, Table[s][polled.lease][fact], detail)
                ELSE polled
  IN Settle(Table[s], leased)

\* What the step from a to b violates, by the sentences of S3 and S4 (spec/invariants/catalogue.py).
Violated(a, b) ==
  LET x == a.poll  y == b.poll  numbered == DOMAIN Poll IN
  (IF x # y /\ {x, y} \subseteq numbered /\ (x \in Terminal \/ (y # "Failed" /\ Poll[y] < Poll[x]))
   THEN {"S3"} ELSE {}) \union
  (IF a.gone /\ x \notin numbered \union {"Announced"} /\ y \in numbered \union {"Announced"} THEN {"S4"} ELSE {})

\* The step from a to b becomes true: what it ordered is done.
Carry(a, b) ==
  LET isOver == a.poll # b.poll /\ (b.poll = "Retired" \/ (b.poll = "Absent" /\ a.poll \in DOMAIN Poll))
      known == IF b.poll = "Absent" THEN Nothing @@ b ELSE b
  IN [Fold(Done, [known EXCEPT !.orders = <<>>], b.orders) EXCEPT
        !.gone = @ \/ isOver, !.broken = @ \union Violated(a, b)]

\* A fact that the table forbids moves nothing. It ends the request, or the loop of the whole rank.
Hear(s, before, fact, detail) ==
  LET r == [before EXCEPT !.legal = TRUE]
      after == Step(s, r, fact, detail)
      refused == [r EXCEPT !.broken = @ \union {"S10"}]
      ended == IF Decisions.illegal_fact = "stops_scheduler" THEN [refused EXCEPT !.halted = TRUE]
               ELSE Carry(refused, Step(s, refused, "AbortRequested", ""))
  IN IF after.legal THEN Carry(r, after) ELSE [ended EXCEPT !.legal = FALSE]

Begin(s) == rank[s] @@ [sent |-> <<>>, orders |-> <<>>, legal |-> TRUE, broken |-> {}]

\* An equal message that is on its way stands for both.
Post(messages, message) ==
  IF \E i \in DOMAIN messages : messages[i] = message THEN messages ELSE Append(messages, message)

\* Every action ends with this: what rank s has become, and what is on its way besides what it sends.
End(s, r, channels) ==
  /\ rank' = [rank EXCEPT ![s] = [field \in DOMAIN @ |-> r[field]]]
  /\ mail' = [channels EXCEPT ![Other[s]] = Fold(Post, @, r.sent)]
  /\ broken' = r.broken

Orders(rows) == {rows[1].orders[i] : i \in DOMAIN rows[1].orders}

Is(s, stage) == rank[s].stage = stage /\ ~rank[s].halted
IsOver(r) == r.poll \in {"Failed", "Retired", "Absent"}
At(r, stage) == [r EXCEPT !.stage = stage]

\* ------------------------------------------------------------------------------- what the schedulers do

Open(s) ==
  /\ Is(s, "New")
  /\ LET stage == IF s = "D" /\ Decisions.decode_enqueue = "after_resolution" THEN "Looking" ELSE "Queued"
     IN End(s, Hear(s, [At(Begin(s), stage) EXCEPT !.looking = s = "D"], "RequestOpened", ""), mail)
  /\ UNCHANGED <<write, told, left>>

\* The set-up of a receiver returns, and the request joins the queue if it is not there.
SetUp(r) ==
  LET after == Hear("D", r, "SetupFinished", "") IN IF after.stage = "Looking" THEN At(after, "Queued") ELSE after

\* Prefill is looked for also to be told that the request has failed.
IsWanted(r) ==
  \/ r.poll = "Bootstrapping"
  \/ r.poll \in {"Failed", "Retired"} /\ r.failed /\ ~r.contacted /\ Decisions.late_search = "yes"

FindPrefill ==
  /\ rank["D"].looking /\ ~rank["D"].halted
  /\ LET r == [Begin("D") EXCEPT !.looking = FALSE]
     IN End("D", IF IsWanted(r) THEN SetUp(Hear("D", [r EXCEPT !.peer = TRUE], "RoutesResolved", "")) ELSE r, mail)
  /\ UNCHANGED <<write, told, left>>

MayReserve(s) ==
  Is(s, "Queued") /\ ~rank[s].aborted /\ rank[s].poll \in {"WaitingForInput", "Transferring", "Success"}
MayConclude(s) == Is(s, "Transfer") /\ ~rank[s].aborted /\ rank[s].poll = "Success"
MayDrop(s) == (Is(s, "Queued") \/ Is(s, "Transfer")) /\ (IsOver(rank[s]) \/ rank[s].aborted)

\* A rank reserves its pages. Decode publishes them; prefill computes, and writes when it is done.
Reserve(s, hasMemory) ==
  /\ MayReserve(s)
  /\ LET r == At(Begin(s), IF s = "P" THEN "Computing" ELSE "Transfer")
         reserved == Hear(s, [r EXCEPT !.pages = TRUE], "PagesReserved", "")
         sent == IF s = "D" /\ reserved.legal THEN Hear(s, reserved, "MetadataSent", "") ELSE reserved
     IN End(s, CASE r.poll = "Success" -> r
                 [] ~hasMemory -> Hear(s, r, "AbortRequested", "")
                 [] OTHER -> IF s = "D" /\ sent.legal THEN Say(sent, <<"Metadata", "">>) ELSE sent, mail)
  /\ UNCHANGED <<write, told>>

Allocate(s) == Reserve(s, TRUE) /\ UNCHANGED left

Send ==
  /\ Is("P", "Computing")
  /\ LET r == At(Begin("P"), "Transfer")
         after == IF r.pages /\ r.poll = "WaitingForInput" THEN Hear("P", r, "WritePosted", "") ELSE r
     IN End("P", after, mail) /\ write' = IF after.writing THEN "posted" ELSE write
  /\ UNCHANGED <<told, left>>

Conclude(s) ==
  /\ MayConclude(s)
  /\ End(s, Hear(s, At(Begin(s), IF s = "P" THEN "Done" ELSE "Running"), "Cleared", ""), mail)
  /\ UNCHANGED <<write, told, left>>

Generate ==
  /\ Is("D", "Running") /\ End("D", [At(Begin("D"), "Done") EXCEPT !.pages = FALSE], mail)
  /\ UNCHANGED <<write, told, left>>

\* A request that has failed leaves the scheduler. The router hears of it, and may cancel the other leg.
Drop(s) ==
  /\ MayDrop(s)
  /\ LET r == At(Begin(s), "Done")
         failed == IF IsOver(r) THEN r ELSE Hear(s, r, "AbortRequested", "")
     IN End(s, Hear(s, failed, "Cleared", ""), mail)
  /\ told' = told \union (IF <<"CancelLeg", "other_leg">> \in Orders(Router.Waiting.LegFailed) THEN {Other[s]} ELSE {})
  /\ UNCHANGED <<write, left>>

GiveUp(s) ==
  /\ s \in told /\ ~rank[s].halted /\ rank[s].stage \notin {"New", "Computing"}
  /\ LET r == Begin(s)
         aborted == Hear(s, [r EXCEPT !.aborted = s = "D"], "AbortRequested", "")
     IN End(s, CASE r.stage = "Done" -> r
                 [] r.stage = "Running" -> [At(r, "Done") EXCEPT !.pages = FALSE]
                 [] r.stage = "Looking" -> Hear(s, At(aborted, "Done"), "Cleared", "")
                 [] OTHER -> aborted, mail)
  /\ told' = told \ {s}
  /\ UNCHANGED <<write, left>>

\* ------------------------------------------------------------------------------- what the network does

Heard(s, message) ==
  LET r == Begin(s) IN
  CASE message[1] = "Metadata" -> Hear(s, [r EXCEPT !.peer = TRUE], "DestinationRegistered", "")
    [] message[1] = "Abort" -> Hear(s, r, "PeerAborted", "")
    [] message[1] = "Status" -> Hear(s, r, "StatusReceived", message[2])
    [] message[1] = "AbortAck" -> Hear(s, r, "AbortAcknowledged", "")
    [] message[1] = "LinkRestored" ->  \* P repeats nothing from a tombstone: D asks again
         IF r.peer /\ (s = "D" \/ r.poll # "Retired") THEN Hear(s, r, "LinkRestored", "") ELSE r

HasMail(s) == mail[s] # <<>> /\ ~rank[s].halted

Deliver(s) ==
  /\ HasMail(s) /\ End(s, Heard(s, Head(mail[s])), [mail EXCEPT ![s] = Tail(@)])
  /\ UNCHANGED <<write, told, left>>

WriteEnds ==
  /\ write # "none" /\ write' = "none"
  /\ End("P", Hear("P", Begin("P"), IF write = "posted" THEN "WriteCompleted" ELSE "WriteSettled", ""), mail)
  /\ UNCHANGED <<told, left>>

Ring(s, timer) ==
  /\ ~rank[s].halted
  /\ End(s, Hear(s, [Begin(s) EXCEPT !.timers = @ \ {timer}], "DeadlineReached", timer), mail)
  /\ UNCHANGED <<write, told>>

\* ------------------------------------------------------------------------------- the faults, named as in faults.toml

Fault(kind) == kind \in Faults /\ left > 0 /\ left' = left - 1

Deadlines(s) == rank[s].timers \ {"tombstone"}
EarlyDeadline(s) == Fault("slow_rank") /\ \E timer \in Deadlines(s) : Ring(s, timer)
Abort(kind, sides) == Fault(kind) /\ told' = told \union sides /\ broken' = {} /\ UNCHANGED <<rank, mail, write>>
NoMemory(s) == Fault("allocation_failure") /\ Reserve(s, FALSE)
WriteFails ==
  /\ Fault("write_partial") /\ write = "posted" /\ write' = "failed"
  /\ End("P", Hear("P", Begin("P"), "WriteFailed", ""), mail) /\ UNCHANGED told
DeliverTwice(s) ==
  /\ Fault("message_duplicate") /\ HasMail(s) /\ End(s, Heard(s, Head(mail[s])), mail) /\ UNCHANGED <<write, told>>
LinkBreaks ==
  /\ Fault("message_drop") /\ (mail["P"] # <<>> \/ mail["D"] # <<>>)
  /\ mail' = [s \in Sides |-> <<<<"LinkRestored", "">>>>]
  /\ broken' = {} /\ UNCHANGED <<rank, write, told>>
LookupFails ==
  /\ Fault("bootstrap_error") /\ rank["D"].looking /\ ~rank["D"].halted /\ rank["D"].poll = "Bootstrapping"
  /\ Decisions.endpoint_retry = "no"
  /\ End("D", SetUp(Hear("D", [Begin("D") EXCEPT !.looking = FALSE], "RouteUnavailable", "")), mail)
  /\ UNCHANGED <<write, told>>
ClockIsSetBack(s) ==
  /\ Fault("clock_offset") /\ Decisions.deadline_clock = "wall" /\ rank' = [rank EXCEPT ![s].timers = {}]
  /\ broken' = {} /\ UNCHANGED <<mail, write, told>>

\* ------------------------------------------------------------------------------- what may happen, and what must hold

Init ==
  /\ rank = [s \in Sides |-> Nothing @@ NewRank] /\ mail = [s \in Sides |-> <<>>]
  /\ write = "none" /\ told = {} /\ left = 1 /\ broken = {}

Owed ==
  \/ FindPrefill \/ Send \/ Generate \/ WriteEnds
  \/ \E s \in Sides : Open(s) \/ Allocate(s) \/ Conclude(s) \/ Drop(s) \/ GiveUp(s) \/ Deliver(s)

\* Time passes only when nothing else can happen; a tombstone outlives every deadline. Idle is ~ENABLED Owed, in words
\* that TLC understands a thousand times faster.
IsBusy(s) ==
  /\ ~rank[s].halted
  /\ \/ rank[s].stage \in {"New", "Computing", "Running"} \/ rank[s].looking \/ s \in told \/ mail[s] # <<>>
     \/ MayReserve(s) \/ MayConclude(s) \/ MayDrop(s)
Idle == write = "none" /\ ~IsBusy("P") /\ ~IsBusy("D")
DeadlinePasses(s) == Idle /\ UNCHANGED left /\ \E timer \in Deadlines(s) : Ring(s, timer)
MemoryEnds(s) ==
  /\ "tombstone" \in rank[s].timers /\ Deadlines("P") \union Deadlines("D") = {} /\ Idle
  /\ Ring(s, "tombstone") /\ UNCHANGED left

Next ==
  \/ Owed \/ WriteFails \/ LinkBreaks \/ LookupFails
  \/ \E s \in Sides : DeadlinePasses(s) \/ MemoryEnds(s)
  \/ \E s \in Sides : EarlyDeadline(s) \/ NoMemory(s) \/ DeliverTwice(s) \/ ClockIsSetBack(s)
  \/ Abort("prefill_abort", {"P"}) \/ Abort("decode_abort", {"D"}) \/ Abort("client_abort", Sides)

\* Pages that were given back may have a new owner at once, so no write may touch them.
S1 == write # "none" => rank["P"].pages /\ rank["D"].pages
S3 == "S3" \notin broken
S4 == "S4" \notin broken
S10 == "S10" \notin broken
=============================================================================
