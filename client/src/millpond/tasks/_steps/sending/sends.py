"""Notes what a body sends outside steps, so that no pass repeats it (rule J11).

A send without an ID is known by its target, its arguments and its place among equal sends. If its arguments
are new, it is known by its `Place` alone, provided that just one send is stored there. Once the job has
steps, the ID that it gets is stored before it is sent, so a repeat after a crash changes nothing. Until then
the job may be a plain one, and its sends are only noted in memory.

A send with an ID is noted when the pass ends, because a wait can outlast the other job's `keep`, and so the
ID. A retry from a step drops the notes of both kinds that follow that step.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import Raw, Struct, json

from millpond._jobs.call import encode
from millpond._jobs.history import SENDS, SENT, Entry, JobHistory, digest_of
from millpond.tasks._rules.jobs import Enqueued, Jobs
from millpond.wire.errors import InvalidRequest, MillpondError

if TYPE_CHECKING:
    from millpond.tasks._rules.passes import Pass
    from millpond.tasks.session import Work

EARLY_BYTES_MAX: Final = 16 << 20
"""The most memory for the sends before a job's first step. A replay stops before it repeats a later one."""
_NOTE_BYTES: Final = 400
"""About what a note takes in memory, without its arguments."""
_REASON_CHARACTERS_MAX: Final = 400
_NOTES_PER_ENTRY: Final = 250
"""So many fit a chunk even with the longest IDs and reasons."""
_VARIES: Final = "varies"
"""The digest of a send that was tried with different arguments, of which any may have taken effect. It equals
no other digest, so only its place can match such a send.
"""

_NamedNote = tuple[str, str, bool | None]
"""The digest of a send with an ID, then its job and `is_new`, or the reason for its rejection and None."""


class Content(NamedTuple):
    """What a send without an ID sends."""

    target: str
    """The task or the channel, in words for an error."""
    size_bytes: int
    digests: Callable[[], Sequence[str]]
    """Returns its digest, and those under earlier names of its task. A plain job never pays for that."""
    members: int = 0
    """For a batch: how many jobs it has."""


class Place(NamedTuple):
    """The sends of one branch to one target, between two of that branch's steps."""

    target: str
    position: int
    marks: tuple[int, ...]


class Note(Struct, omit_defaults=True):
    """What is stored about a send without an ID. A later note with the same `id` replaces it."""

    id: str
    """The ID that it has got: of its job or batch, or the key of its message."""
    at_ms: int
    target: str
    position: int = 0
    """The turn of the latest outcome of its branch."""
    digest: str = ""
    is_repeatable: bool = False
    """Whether it was stored before the send, which then goes through an owner that recognizes a repeat."""
    answer: tuple[str, bool | None] | None = None
    """As in `_NamedNote`. None: the send may not have taken effect."""
    marks: tuple[int, ...] = ()
    """The `lineage` of its branch."""
    members: int = 0
    """As in `Content`. Feature level 28 does not store it."""
    follows_equal: bool = False
    """Whether its pass had matched an equal send by its place. That one must not take this note later."""

    @property
    def place(self) -> Place:
        return Place(self.target, self.position, self.marks)


_decode_notes: Final = json.Decoder(list[Note]).decode


class Once:
    """One send of a job, a batch or a message. Without arguments, it stands for a send that is not noted."""

    def __init__(
        self,
        answer: tuple[str, bool | None] | None = None,
        keep: Callable[[str, bool | None], None] = lambda _job, _is_new: None,
    ) -> None:
        """`answer`: that of an earlier pass. Raises InvalidRequest if that was a rejection."""
        self.earlier: Enqueued | None = None
        """The answer that an earlier pass has got. If there is one, the caller sends nothing."""
        if answer is not None:
            job, is_new = answer
            if is_new is None:
                raise InvalidRequest(reason=job)
            self.earlier = Enqueued(job, is_new)
        self.note = keep
        """Notes the answer. Call it only once the send has taken effect."""
        self.note_at_pause = keep
        """Notes an answer that only counts if the pass continues to a wait."""
        self.note_failure: Callable[[], object] = bool
        """Notes that the send may not have taken effect, so that another try of the body gets the same ID."""
        self.id = ""
        """For a send without an ID: the one that it has in every pass, with the time `at_ms`."""
        self.at_ms = 0
        self.is_repeatable = False
        """As in `Note`."""

    async def send(self, work: Work[Enqueued], jobs: Jobs) -> Enqueued:
        """Run the work unless an earlier pass has, and note its answer or its rejection."""
        if self.earlier is not None:
            return self.earlier
        try:
            answer = await work(jobs)
        except InvalidRequest as error:
            self.note(error.reason[:_REASON_CHARACTERS_MAX], None)
            raise
        except MillpondError:
            self.note_failure()
            raise
        if self.id and answer.id == self.id:  # only an earlier pass can have sent it
            answer = answer._replace(is_new=True)
        self.note(*answer)
        return answer


class Sends:
    """What one pass has sent outside steps. It can be used in any thread."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self.rules: Pass | None = None
        """Set once the job is known to have steps."""
        self.prepared: dict[str, Note] = {}
        """The notes of the jobs that the body has prepared, by their IDs."""
        self._early: list[tuple[Note, Content]] = []
        self._early_bytes = 0
        self._unnoted_targets: set[str] = set()
        """The targets of the sends beyond `EARLY_BYTES_MAX`."""
        self.held: list[Note] = []
        """The stored sends that threads wait to take by their places."""
        self._stored_ids: dict[str, int] = {}
        """Each with a number, which grows in the order of storing among the sends of one position."""
        self._unclaimed: dict[str, deque[Note]] = {}
        """By their digests: the notes of earlier passes that no send of this pass has matched."""
        self._unclaimed_at = defaultdict[tuple[str, int], dict[str, Note]](dict)
        """The same, by their targets and positions, and then by their IDs."""
        self._stored_at = defaultdict[Place, list[Note]](list)
        self._taken_places: set[Place] = set()
        """The places at which this pass has taken a send with other arguments for the stored one."""
        self._replaced: set[str] = set()
        """The digests of those stored sends."""
        self._replacing: set[str] = set()
        """The digests that they have in this pass."""
        self._passed_over: dict[Place, Note] = {}
        """For a place whose note a send from elsewhere has matched: the only note at that send's place."""
        self._at_pause: list[Callable[[], None]] = []
        self._indexes: dict[str, int] = {}
        """For each name of entries: the index of the next one."""
        self._named_counts = Counter[str]()
        self._named_earlier: dict[str, tuple[str, bool | None]] | None = None
        self._named = defaultdict[str, list[_NamedNote]](list)

    # --- sends without an ID ----------------------------------------------------------------------------

    def begin_steps(self, rules: Pass) -> None:
        """Read the notes of earlier passes, and let the next write store those so far."""
        if self.rules is not None:
            return
        with self._lock:
            if self.rules is not None:
                return
            stored = (note for value in _values(rules.history, SENDS) for note in _decode_notes(value))
            latest = {note.id: note for note in stored}.values()
            self._stored_ids = {note.id: number for number, note in enumerate(latest)}
            for note in sorted(latest, key=lambda note: note.answer is None):  # a body may have tried twice
                self._unclaimed.setdefault(note.digest, deque()).append(note)
                self._unclaimed_at[note.target, note.position][note.id] = note
                self._stored_at[note.place].append(note)
            for note, content in self._early:
                note.digest = content.digests()[0]
            # No send matches a note without a digest.
            notes = [note for note, _ in self._early] + [Note(it, 0, it) for it in self._unnoted_targets]
            self._early = []
            self._store(rules, notes, 0)
            self.rules = rules

    def claim(
        self, content: Content, new_id: str, now_ms: int, position: int, marks: tuple[int, ...]
    ) -> Note:
        """Return the note of an earlier pass for an equal send, or else a new one."""
        note = Note(new_id, now_ms, content.target, position, marks=marks, members=content.members)
        with self._lock:
            if self.rules is None:
                self._early_bytes += content.size_bytes + _NOTE_BYTES
                if self._early_bytes <= EARLY_BYTES_MAX:
                    self._early.append((note, content))
                else:
                    self._unnoted_targets.add(content.target)
                return note
            digests = content.digests()
            for digest in digests:
                equal = self._unclaimed.get(digest)
                if equal and not (equal[0].follows_equal and equal[0].position > position):
                    earlier = equal.popleft()
                    self._unclaimed_at[earlier.target, earlier.position].pop(earlier.id, None)
                    if earlier.place != note.place and (own := self.sole_unmatched(note, [])):
                        self._passed_over[earlier.place] = own
                    return earlier
        note.digest = digests[0]
        note.follows_equal = note.digest in self._replacing
        return note

    def sole_unmatched(self, note: Note, former_positions: list[int]) -> Note | None:
        """Return the stored send at the place of a new one, if it is the only one there, and is unmatched."""
        places = [note.place._replace(position=it) for it in (note.position, *former_positions)]
        with self._lock:
            stored = [earlier for place in places for earlier in self._stored_at.get(place, ())]
            if len(stored) != 1:
                return None
            (earlier,) = stored
            is_unmatched = earlier.id in self._unclaimed_at[earlier.target, earlier.position]
        # The members of a batch of another size would have no jobs.
        return earlier if is_unmatched and earlier.digest and earlier.members == note.members else None

    def depends_on_held(self, stored: Note, position: int) -> bool:
        """Whether a thread at `position` must let another that is held go on, before it takes a stored send.
        That may be the other's next send. Or it is behind removed calls, among which the other has some.
        """
        numbers = self._stored_ids
        return any(
            (it.position, numbers[it.id]) < (stored.position, numbers[stored.id])
            for it in self.held[:]
            if it.position == position or stored.position != position
        )

    def claim_by_place(self, note: Note, former_positions: list[int]) -> Note:
        """Return the note that `sole_unmatched` finds for a new send, or else the send's own."""
        with self._lock:
            earlier = self.sole_unmatched(note, former_positions)
            if earlier is None:
                return note
            self._unclaimed[earlier.digest].remove(earlier)
            del self._unclaimed_at[earlier.target, earlier.position][earlier.id]
            self._taken_places.add(note.place)
            self._replaced.add(earlier.digest)
            self._replacing.add(note.digest)
            if earlier.answer is None:  # it is sent again
                earlier.digest = _VARIES
            return earlier

    def contradicts_match(self, place: Place, note: Note) -> bool:
        """Whether a send shows that an earlier match may have been wrong. Either it follows a match by place
        at the same place, or it is new and has the arguments of that stored send, or it is new because a send
        whose own note stays unmatched has taken the one at this place.
        """
        left = self._passed_over.get(place)
        is_displaced = left is not None and left.id in self._unclaimed_at[left.target, left.position]
        may_be_repeat = is_displaced or note.digest in self._replaced
        return place in self._taken_places or (may_be_repeat and self.is_new(note))

    def keep_prepared(self, note: Note) -> None:
        """Give a prepared job the same ID in later passes, whenever it is sent."""
        if self.rules is not None or self._early_bytes <= EARLY_BYTES_MAX:
            self.prepared[note.id] = note
        if self.is_new(note):
            self.store(note)

    def is_new(self, note: Note) -> bool:
        return note.id not in self._stored_ids

    def may_replace_stored(
        self, note: Note, later_positions: list[int], delayed: set[int], running: Callable[[], set[int]]
    ) -> bool:
        """Whether an earlier pass has sent something else to the same target at the same position, or at one
        of the `later_positions`, which a removed step would make the same.

        The sends of another branch do not count if an added call has `delayed` it, nor its later ones while
        it is `running`. Other marks alone do not prove another branch, since its arguments may vary.
        """
        with self._lock:
            unmatched = [*self._unclaimed_at[note.target, note.position].values()]
            later = [it for at in later_positions for it in self._unclaimed_at[note.target, at].values()]
        if later:
            unmatched += _without_branches(later, running().difference(note.marks))
        return bool(_without_branches(unmatched, delayed.difference(note.marks)))

    def store(self, note: Note) -> None:
        """Let the next write store a note, if the job has steps."""
        with self._lock:
            if self.rules is not None and note.digest:
                self._store(self.rules, [note], note.position)

    def _store(self, rules: Pass, notes: list[Note], position: int) -> None:
        name = f"{SENDS}{position}"
        for at in range(0, len(notes), _NOTES_PER_ENTRY):
            index = self._indexes.get(name) or max(rules.history.calls.get(name, ()), default=-1) + 1
            self._indexes[name] = index + 1
            value = Raw(encode(notes[at : at + _NOTES_PER_ENTRY]))
            rules.pending.append(Entry(name, "calls", 0, value=value, index=index))

    def once_for(self, note: Note) -> Once:
        """Return the send of a note. Raises InvalidRequest if an earlier pass has got that."""

        def keep(job: str, is_new: bool | None) -> None:
            note.answer = job, is_new
            self.store(note)

        once = Once(None if self.rules is None else note.answer, keep)  # a plain job may send it again
        once.note_at_pause = lambda *answer: self._at_pause.append(partial(keep, *answer))
        if note.digest and note.id not in self.prepared:
            once.note_failure = lambda: self._unclaimed.setdefault(note.digest, deque()).appendleft(note)
        once.id = note.id
        once.at_ms = note.at_ms
        once.is_repeatable = note.is_repeatable
        return once

    # --- sends with an ID -------------------------------------------------------------------------------

    def named(self, what: tuple[str, ...], history: JobHistory | None, turn: int) -> Once:
        """Begin the send that `what` identifies. `turn` is that of the body's latest outcome. Raises
        InvalidRequest if an earlier pass has got that.
        """
        if self._named_earlier is None:
            stored = [] if history is None else _values(history, SENT)
            self._named_earlier = {
                digest: (job, new) for value in stored for digest, job, new in json.decode(value)
            }
        key = digest_of(*what)
        self._named_counts[key] += 1  # a loop may debounce the same ID again
        digest = digest_of(key, self._named_counts[key])[:16]
        notes = self._named[f"{SENT}{turn}"]
        return Once(self._named_earlier.get(digest), lambda job, is_new: notes.append((digest, job, is_new)))

    def store_rest(self, rules: Pass) -> None:
        """At a pause: let the last write store the notes that have waited for one."""
        for keep in list(self._at_pause):
            keep()
        rules.pending += [
            Entry(name, "calls", 0, value=Raw(encode(notes[at : at + _NOTES_PER_ENTRY])), index=index)
            for name, notes in list(self._named.items())
            for index, at in enumerate(
                range(0, len(notes), _NOTES_PER_ENTRY), len(rules.history.calls.get(name, ()))
            )
        ]


def _values(history: JobHistory, prefix: str) -> list[Raw]:
    calls = list(history.calls.items())
    return [value for name, values in calls if name.startswith(prefix) for value in values.values()]


def _without_branches(notes: list[Note], marks: set[int]) -> list[Note]:
    return [note for note in notes if marks.isdisjoint(note.marks)]
