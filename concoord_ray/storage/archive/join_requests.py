"""Let other clusters (guests) ask an archive's owner, through the bucket, for its secret or for a hand-over.

Clients need the ensemble's **secret** to connect, but it must not be readable in the bucket. So the guest writes a
fresh public key, and the owner answers with the secret, encrypted to that key (HPKE, RFC 9180). The request proves that
the guest has write access to the archive, which already suffices to run code on the members. The answer is in the
bucket too, so nobody on the network can impersonate the owner. A request names one **run** (an ensemble from a start to
its stop); no later run answers it.

There is one object for requests and one for answers, so the owner polls with a single read. Guests that ask at the same
time overwrite each other's requests, and retry.

A guest whose members are ready writes a **join request** with their addresses. It is never withdrawn, since the owner
hands over only to members that answer. A join request without members says that a cluster is about to start them.

All requests name their cluster's release of this package. The owner does not hand over to an earlier release, which
could not read the archive. Such a cluster still gets the secret, so that its processes can make calls.
"""

from __future__ import annotations

import logging
import socket

import msgspec
from Cryptodome.Protocol import DH, HPKE
from Cryptodome.PublicKey import ECC

from concoord_ray.protocol.version_compatibility import RELEASE, is_older
from concoord_ray.storage.archive.bucket import Bucket
from concoord_ray.storage.archive.manifest import Successor

logger = logging.getLogger(__name__)

_REQUEST = "guests/request"
_ANSWER = "guests/answer"
_JOIN_REQUESTS = "guests/offers"
_CIPHER = HPKE.AEAD.CHACHA20_POLY1305


class _OwnerRequest(msgspec.Struct, frozen=True):
    """A request to the run ``run_id``: for a hand-over if it has a ``successor``, and else for the secret."""

    run_id: str
    public_key: bytes = b""
    successor: Successor | None = None
    release: str = ""


class _JoinRequest(Successor, frozen=True):
    release: str = ""


class _SealedSecret(msgspec.Struct, frozen=True):
    request: bytes
    encapsulated_key: bytes
    sealed: bytes
    #: The name of the owner's head node, for the guest's log.
    head: str = ""


def ask_for_hand_over(bucket: Bucket, run_id: str, successor: Successor) -> None:
    """Ask a run to release the archive to ``successor``. Idempotent. Raises ArchiveUnavailable."""
    bucket.put(_REQUEST, [msgspec.msgpack.encode(_OwnerRequest(run_id, successor=successor, release=RELEASE))])


def withdraw_request(bucket: Bucket) -> None:
    """Delete the request, so that an owner that has not read it yet does not act on it. Raises ArchiveUnavailable."""
    bucket.delete([_REQUEST])


def submit_join_request(bucket: Bucket, run_id: str, guest: Successor) -> None:
    """Notify a run that this guest is ready to take over from it. Idempotent. Raises ArchiveUnavailable."""
    request = _JoinRequest(guest.cluster, guest.run_id, guest.members, RELEASE)
    bucket.put(f"{_JOIN_REQUESTS}/{run_id}-{guest.cluster}", [msgspec.msgpack.encode(request)])


def find_join_requests(bucket: Bucket, run_id: str) -> list[Successor]:
    """Return the guests that a run may hand over to, and delete requests to earlier runs. Raises ArchiveUnavailable."""
    names = bucket.children(_JOIN_REQUESTS)
    bucket.delete([f"{_JOIN_REQUESTS}/{name}" for name in names if not name.startswith(f"{run_id}-")])
    guests = []
    for key in [f"{_JOIN_REQUESTS}/{name}" for name in names if name.startswith(f"{run_id}-")]:
        try:
            request = msgspec.msgpack.decode(bucket.get(key) or b"", type=_JoinRequest)
        except ValueError as error:
            logger.warning("%s is damaged: %s", bucket.url_of(key), error)
            continue
        if not is_older(request.release, RELEASE):  # An earlier release could not read the archive.
            guests.append(Successor(request.cluster, request.run_id, request.members))
    return guests


class SecretRequest:
    """The guest's side: one request for the secret of one run."""

    def __init__(self, bucket: Bucket, run_id: str) -> None:
        #: The name of the owner's head node, once it has answered.
        self.head = ""
        self._bucket = bucket
        self._key = ECC.generate(curve="curve25519")
        self._request = msgspec.msgpack.encode(_OwnerRequest(run_id, self._key.public_key().export_key(format="raw")))

    def ask(self) -> None:
        """Write the request. Idempotent. Raises ArchiveUnavailable."""
        self._bucket.put(_REQUEST, [self._request])

    def secret(self) -> bytes | None:
        """Return the secret, or None if the owner has not answered this request. Raises ArchiveUnavailable."""
        encoded = self._bucket.get(_ANSWER)
        if encoded is None or self._request not in encoded:  # An answer quotes its request, so this is not ours.
            return None
        try:
            answer = msgspec.msgpack.decode(encoded, type=_SealedSecret)
            cipher = HPKE.new(receiver_key=self._key, aead_id=_CIPHER, enc=answer.encapsulated_key, info=self._request)
            self.head = answer.head  # The host name of the owner's head node, for the guest's log.
            return bytes(cipher.unseal(answer.sealed))
        except ValueError as error:
            logger.warning("%s is damaged: %s", self._bucket.url_of(_ANSWER), error)
            return None


class JoinHandler:
    """The owner's side: reads the requests to its run."""

    def __init__(self, bucket: Bucket, run_id: str, secret: bytes) -> None:
        #: The successor in the last request, if that asks for a hand-over.
        self.asked_by: Successor | None = None
        self._bucket = bucket
        self._run_id = run_id
        self._secret = secret
        self._handled: bytes | None = None

    def answer(self) -> bool:
        """Poll for a new request. If it asks for this run's secret, answer it and return True.

        A request for a hand-over stores the asking cluster in ``asked_by`` instead. Raises ArchiveUnavailable.
        """
        encoded = self._bucket.get(_REQUEST)
        if encoded == self._handled:  # The owner never deletes a request, so it reads the same bytes at each poll.
            return False
        self.asked_by = None  # Any earlier request has been withdrawn or overwritten.
        answer = None if encoded is None else self._answer_to(encoded)
        if answer is not None:
            self._bucket.put(_ANSWER, [msgspec.msgpack.encode(answer)])
        self._handled = encoded
        return answer is not None

    def _answer_to(self, encoded: bytes) -> _SealedSecret | None:
        """Return the encrypted secret if the request asks this run for it, else None. Record a hand-over request."""
        try:
            request = msgspec.msgpack.decode(encoded, type=_OwnerRequest)
            if request.run_id != self._run_id:
                return None
            if request.successor is not None:  # The guest asks for a hand-over, and not for the secret.
                self._record_hand_over_request(request)
                return None
            cipher = HPKE.new(  # ``info`` binds the ciphertext to this request.
                receiver_key=DH.import_x25519_public_key(request.public_key), aead_id=_CIPHER, info=encoded
            )
        except ValueError as error:
            logger.warning("%s is damaged: %s", self._bucket.url_of(_REQUEST), error)
            return None
        return _SealedSecret(encoded, cipher.enc, cipher.seal(self._secret), socket.gethostname())

    def _record_hand_over_request(self, request: _OwnerRequest) -> None:
        if is_older(request.release, RELEASE):
            text = "%s is not handed over to a cluster with release %s, which cannot read what %s has written"
            logger.warning(text, self._bucket.url, request.release, RELEASE)
        else:
            self.asked_by = request.successor
