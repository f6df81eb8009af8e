"""The whole system with an archive: a bucket that fails, a second cluster that takes it over, and orderly ends.

The leaders run the shipped ``Archiver`` and ``Chain``; only ``Bucket`` is replaced. The second cluster is one process,
the **rival**, which uses the shipped chain as a start does. It reaches no member, which is the worst case.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from concoord_ray.errors import ArchiveUnavailable, StorageCorrupt
from concoord_ray.paxos.messages import Member, Role
from concoord_ray.protocol.client_messages import Reply
from concoord_ray.protocol.commands import Reading
from concoord_ray.protocol.decoding import decode_batch
from concoord_ray.protocol.snapshots import SnapshotHeader, encode_header
from concoord_ray.roles.persistence.archiver import Archiver, run_info
from concoord_ray.roles.replication.replica_core import ReplicaCore
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.chain import Chain, key_of
from concoord_ray.storage.archive.manifest import Manifest, ManifestKind, RunInfo, decode_manifest
from concoord_ray.storage.disk.snapshot_format import parse_file
from tests.sim.full_stack import FullStack
from tests.sim.host import HostState
from tests.sim.invariants import Broken, Watch
from tests.sim.members import ENSEMBLE, boot_of
from tests.sim.process import Process
from tests.sim.scenario import Scenario

_RIVAL = "rival"
_LOOK_AGAIN_S = 0.1


class OneOwner:
    """A manifest never changes. After a release comes only a claim, and a run writes nothing after another's claim."""


class ManifestsAreTheLog:
    """The segments in the archive have the decided values, and a manifest that skips slots says so."""


class ArchiveIsRestorable:
    """The last manifest's snapshot and all slots after it are in the bucket: always, or soon after a loss."""


class WritersKnowTheChain:
    """The manifest that a leader takes for the chain's end is in the chain, and not under a deleted number."""


class ReleaseHasEverything:
    """No command is in a slot that the release lacks, and the release has nothing to replay."""


class FencedRunsStop:
    """A replica that has seen another run's manifest serves nobody, and soon no other replica does, whoever leads."""


class FencedRunsSaveEverything:
    """A fenced run reports that it is over only when it has saved a snapshot that has all its commands."""


class RepliesAreArchived:
    """With synchronous archiving, the chain has every slot of the state from which a reply or a read comes."""


class ArchiveCatchesUp:
    """After all is healed, the archive gets every executed slot, and the release if one was asked for."""


class Objects:
    """The content of the bucket. Every change is checked."""

    def __init__(self, watch: Watch) -> None:
        self.content: dict[str, bytes] = {}
        #: The manifests as they were first written, also those that are deleted now.
        self.chain: list[Manifest] = []
        #: The highest manifest that somebody else than a writer has deleted.
        self.lost_manifest = 0
        self.keeps_manifests = False
        self._watch = watch

    def write(self, key: str, data: bytes) -> None:
        if key.startswith("log/"):
            manifest = decode_manifest(data, int(key.rpartition("/")[2]), key)
            if key in self.content:
                raise Broken(OneOwner(), f"manifest {manifest.number} is overwritten")
            if manifest.number <= len(self.chain):
                self._watch.counts["manifests under deleted numbers"] += 1
            else:
                self._check_next(manifest)
                self.chain.append(manifest)
        self.content[key] = data
        self._check_restorable()

    def delete(self, keys: Sequence[str]) -> None:
        self._watch.counts["deleted pieces"] += sum(self.content.pop(key, None) is not None for key in keys)
        self._check_restorable()

    def lose_manifests(self) -> None:
        """Delete the manifests that a restore needs, except the last, as a careless operator might."""
        last = self.chain[-1]
        for number in () if self.keeps_manifests else range(last.first_manifest, last.number):
            self.content.pop(key_of(number), None)
            self.lost_manifest = number
            self._watch.counts["lost manifests"] += 1

    @property
    def is_whole(self) -> bool:
        return self.chain[-1].first_manifest > self.lost_manifest

    def _check_next(self, manifest: Manifest) -> None:
        counts = self._watch.counts
        counts.update({f"manifests: {manifest.kind.value}": 1, "gaps": int(manifest.follows_gap)})
        if not self.chain or manifest.kind is ManifestKind.CLAIM:
            return
        last = self.chain[-1]
        if last.kind is ManifestKind.RELEASE or last.owner != manifest.owner or manifest.number != last.number + 1:
            raise Broken(OneOwner(), f"manifest {manifest.number} follows a {last.kind.value} of {last.owner.run_id!r}")
        for segment in manifest.segments("a manifest"):
            decided = tuple(map(self._watch.slots.decided.get, range(segment.first_slot, segment.next_slot)))
            if segment.values != decided or (segment.first_slot != last.next_slot and not manifest.follows_gap):
                raise Broken(
                    ManifestsAreTheLog(),
                    f"manifest {manifest.number} has other values from slot {segment.first_slot} on",
                )

    def _check_restorable(self) -> None:
        last = self.chain[-1] if self.chain else None
        if last is None or not self.is_whole:
            return
        if last.snapshot is not None and last.snapshot.key not in self.content:
            raise Broken(ArchiveIsRestorable(), f"manifest {last.number} names {last.snapshot.key}, which is not there")
        slot = 0 if last.snapshot is None else last.snapshot.slot
        for manifest in self.chain[last.first_manifest - 1 :]:
            if key_of(manifest.number) not in self.content:
                raise Broken(
                    ArchiveIsRestorable(), f"manifest {manifest.number} is deleted, and manifest {last.number} needs it"
                )
            for segment in manifest.segments("a manifest"):
                slot = max(slot, segment.next_slot) if segment.first_slot <= slot else slot
        if slot != last.next_slot:
            raise Broken(ArchiveIsRestorable(), f"manifest {last.number} restores {slot} slots, not {last.next_slot}")


class SimulatedBucket:
    """Stands for ``Bucket``. A request may fail before or after its effect, and a write may arrive long after that."""

    def __init__(self, stack: ArchivedStack, url: str) -> None:
        self.url = url
        self._stack, self._objects = stack, stack.objects

    def url_of(self, key: str) -> str:
        return f"{self.url}/{key}"

    def get(self, key: str) -> bytes | None:
        self._stack.request()
        return self._objects.content.get(key)

    def exists(self, key: str) -> bool:
        return self.get(key) is not None

    def children(self, prefix: str) -> list[str]:
        self._stack.request()
        below = (key.removeprefix(f"{prefix}/") for key in self._objects.content if key.startswith(f"{prefix}/"))
        return sorted({key.partition("/")[0] for key in below})

    def put(self, key: str, pieces: Sequence[bytes]) -> None:
        self._stack.request(partial(self._objects.write, key, b"".join(pieces)))

    def create(self, key: str, data: bytes) -> bool:
        def create() -> None:
            if key not in self._objects.content:
                self._objects.write(key, data)

        is_free = key not in self._objects.content
        self._stack.request(create)
        return is_free and not self._stack.strikes("retried puts")  # The retry of a put finds that put's own object.

    def delete(self, keys: Sequence[str]) -> None:
        self._stack.request(partial(self._objects.delete, keys))


class WatchedArchiver(Archiver):
    """Checks what a leader believes after each request."""

    stack: ArchivedStack

    def _handle_chain_end(self, result: Any, written: Manifest | None) -> None:
        super()._handle_chain_end(result, written)
        last, me = self.writer.last, self._messenger.me
        if last is not None and last != replace(self.stack.objects.chain[last.number - 1], log=b""):
            raise Broken(WritersKnowTheChain(), f"{me} goes on from a manifest {last.number} that is not the chain's")
        if last is not None and last.owner.run_id == _RIVAL and self._core.is_serving:
            raise Broken(FencedRunsStop(), f"{me} has seen manifest {last.number} of the rival, and serves")

    def _publish_report(self, now_s: float) -> None:
        super()._publish_report(now_s)
        if self.report is not None and self.report.fenced and self.report.is_over:
            self.stack.check_saved(self._saved_to)


class WatchedCore(ReplicaCore):
    """Checks each reply against the bucket."""

    def answer(self, reply: Reply | Reading) -> None:
        n_sent = len(self.outbox.messages)
        super().answer(reply)
        stack = WatchedArchiver.stack
        if len(self.outbox.messages) > n_sent and stack.scenario.config.archives_synchronously:
            stack.watch.counts["archived replies"] += 1
            last = next(each for each in reversed(stack.objects.chain) if each.owner.run_id != _RIVAL)
            if last.next_slot < self.applied_slot:
                text = f"{self.replica.me} answers from {self.applied_slot} slots, and the archive has {last.next_slot}"
                raise Broken(RepliesAreArchived(), text)


class ArchivedStack(FullStack):
    """A cluster with an archive. By the seed, its run goes on, ends in order, or may be taken over."""

    def __init__(self, scenario: Scenario, *, full_trace: bool = False) -> None:
        super().__init__(scenario, full_trace=full_trace)
        WatchedArchiver.stack = self
        self.objects = Objects(self.watch)
        rng = self._archive_rng = self.scheduler.stream("archive")
        storm_s = scenario.faults.storm_s
        self._fault_probability = rng.choice((0.0, 0.03, 0.15))
        #: A period in which the members do not reach the bucket. It may last through the checks of the calls.
        self._outage_s = (began_s := rng.uniform(0, storm_s), began_s + rng.choice((0.0, 0.5, 1.5, 1e9)))
        self._end_at_s = rng.uniform(storm_s / 3, storm_s) if rng.random() < 0.3 else None
        self._has_rival = self._end_at_s is not None or rng.random() < 0.4
        if self._has_rival and self._end_at_s is None and rng.random() < 0.6:  # Long enough for a takeover.
            self._outage_s = (began_s / 4, began_s / 4 + 1.7)
        if scenario.config.archives_synchronously:  # No call is answered before the outage ends.
            self._outage_s = (self._outage_s[0], min(self._outage_s[1], max(storm_s, self._outage_s[0] + 1.7)))
        self._rival = self._new_process(self.world.host(_RIVAL), Member(Role.CLIENT, 99, 99))
        self._is_healed = False

    def replacements(self) -> dict[Any, Any]:
        watched = {Archiver: WatchedArchiver, ReplicaCore: WatchedCore}
        return {**super().replacements(), Bucket: partial(SimulatedBucket, self), **watched}

    def start(self) -> None:
        super().start()
        Process.current, self._is_healed = self._rival, True
        self._chain = Chain(self.scenario.config.archive, ENSEMBLE)
        self._run = run_info(boot_of(self._rival.member, self.scenario.config))
        assert self._chain.claim(self._run, None)
        self._is_healed = False
        if self._end_at_s is not None:
            self.scheduler.after(self._end_at_s, self._ask_to_end)
        if self._has_rival:
            self._rival.spawn(self._take_over())
        elif (rng := self.scheduler.stream("operator")).random() < 0.4:
            self.scheduler.after(rng.uniform(0, self.scenario.faults.storm_s), self.objects.lose_manifests)

    @property
    def may_end(self) -> bool:
        """Whether the run may stop serving, so that its calls need not be answered."""
        return self._has_rival

    # The bucket's faults.

    def strikes(self, fault: str) -> bool:
        is_storm = not self._is_healed and self.scheduler.now_s < self.scenario.faults.storm_s
        strikes = (
            is_storm and Process.current is not self._rival and self._archive_rng.random() < self._fault_probability
        )
        self.watch.counts[fault] += strikes
        return strikes

    def request(self, effect: Callable[[], None] | None = None) -> None:
        """Carry out a request of the current process, or raise ArchiveUnavailable."""
        is_out = self._outage_s[0] <= self.scheduler.now_s < self._outage_s[1] and Process.current is not self._rival
        if (is_out and not self._is_healed) or self.strikes("refused requests"):
            raise ArchiveUnavailable("no answer")
        if effect is not None and self.strikes("late writes"):
            self.scheduler.after(self._archive_rng.choice((0.0, 0.1, 2.0)) * self._archive_rng.random(), effect)
            raise ArchiveUnavailable("timed out")
        if effect is not None:
            try:
                effect()
            except Broken as broken:  # The archiver would take it for a fault of the bucket.
                Process.current.failed(broken)

    # The operator and the rival.

    def _ask_to_end(self) -> None:
        """Tell the replicas again and again, as ``ownership.release`` does, until the run is in its last view."""
        if not self.watch.epochs.views[-1].is_last:
            self.scheduler.after(3 * _LOOK_AGAIN_S, self._ask_to_end)
            for life in self.replicas.values():
                if life.has_begun and self._archive_rng.random() < 0.7:
                    life.process.call_soon(life.role.end_run)

    async def _take_over(self) -> None:
        last, since_s = self.objects.chain[-1], self._rival.time()
        while not self._is_healed:
            await asyncio.sleep(_LOOK_AGAIN_S)
            if (newest := self._chain.last() or last).number != last.number:
                last, since_s = newest, self._rival.time()
            is_released = last.kind is ManifestKind.RELEASE
            if not is_released and not last.is_stale(self._rival.time() - since_s):
                continue
            ensemble = ENSEMBLE if is_released else _RIVAL
            seed = encode_header(SnapshotHeader(ensemble, last.next_slot))
            await asyncio.sleep(self._archive_rng.uniform(0, 0.5))  # Its members start.
            run = replace(self._run, run_id=_RIVAL, ensemble=ensemble, data_name=_RIVAL)
            with contextlib.suppress(StorageCorrupt):  # Retention has deleted that manifest meanwhile.
                if self._chain.claim(run, last, (), seed):
                    self.watch.counts["takeovers"] += 1
                    self._check_claim(last)
                    self._grow_old(run, seed)
                    return

    def _grow_old(self, run: RunInfo, seed: bytes) -> None:
        """Do at once what takes the rival a week: it has a newer snapshot, and retention deletes even its claim."""
        if self._archive_rng.random() < 0.7:
            assert self._chain.claim(replace(run, ensemble="recovered"), self.objects.chain[-1], (), seed)
        self._chain.prune(self.objects.chain[-1], 0.0)

    def _check_claim(self, restored: Manifest) -> None:
        if self.objects.chain[-2].number != restored.number:
            raise Broken(OneOwner(), f"the rival has restored manifest {restored.number}, and claims after a later one")

    # The end.

    def check_archive(self) -> None:
        """Heal the bucket, and check what the archive and the run come to."""
        self._is_healed = True
        if not self._has_rival:  # Now no call causes a snapshot that would hide the loss.
            self.objects.lose_manifests()
        self.world.run(1.0)  # The rival gives up, or claims.
        for _ in range(round(self.scenario.patience_s / _LOOK_AGAIN_S)):
            if self._is_settled():
                break
            self.world.run(_LOOK_AGAIN_S)
        else:
            checker = FencedRunsStop() if self.objects.chain[-1].owner.run_id == _RIVAL else ArchiveCatchesUp()
            raise Broken(checker, f"the last manifest is {replace(self.objects.chain[-1], log=b'')}")
        Process.current = self._rival
        last = self.objects.chain[-1]
        if self._chain.state(last).next_slot != last.next_slot and last.owner.run_id != _RIVAL:
            raise Broken(ArchiveIsRestorable(), f"the restore of manifest {last.number} ends at another slot")
        self.world.run(1.0)
        for manifest in self.objects.chain:
            if manifest.kind is ManifestKind.RELEASE:
                self._check_release(manifest)

    def _is_settled(self) -> bool:
        last = self.objects.chain[-1]
        if last.owner.run_id == _RIVAL:
            lives = [each for each in self.replicas.values() if each.host.state is HostState.UP and each.has_begun]
            is_over = any(each.role._archiver.report and each.role._archiver.report.is_over for each in lives)
            return is_over and self.watch.epochs.views[-1].is_last and all(each.replica.is_ending for each in lives)
        if self._end_at_s is not None:
            return last.kind is ManifestKind.RELEASE
        return self.objects.is_whole and any(last.next_slot >= each.replica.learner.next_slot for each in self.leaders)

    def _slots_with_commands(self) -> list[int]:
        return [slot for slot, value in self.watch.slots.decided.items() if decode_batch(value).entries]

    def check_saved(self, place: str) -> None:
        """Check the state that a fenced run has saved, in the bucket or on a disk."""
        key = place.removeprefix(self._chain.bucket.url_of(""))
        data = Path(place.partition(" on ")[0]).read_bytes() if " on " in place else self.objects.content.get(key)
        self.watch.counts["saved states"] += 1
        if not data or parse_file(data, place)[0].slot <= max(self._slots_with_commands(), default=-1):
            raise Broken(FencedRunsSaveEverything(), f"the state in {place!r} lacks commands")

    def _check_release(self, manifest: Manifest) -> None:
        later = self._slots_with_commands()
        if (
            manifest.snapshot is None
            or manifest.snapshot.slot != manifest.next_slot
            or max(later, default=-1) >= manifest.next_slot
        ):
            raise Broken(
                ReleaseHasEverything(), f"slot {max(later)} has commands, and the release is {manifest.snapshot}"
            )
