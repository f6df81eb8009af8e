"""Hand the ensemble's secret to another cluster, through the bucket, without making it readable there.

The guest writes a fresh public key, and the owner answers with the secret, sealed to that key (HPKE, RFC 9180). By its
request the guest proves that it has write access to the archive. That access already suffices to run code on the
members. The answer is in the bucket too, so nobody on the network can impersonate the owner. A request names one run,
and no later run answers it.

There is one object for requests and one for answers, so the owner polls with a single read. Guests that ask at the same
time replace each other's requests, and ask again.
"""

from __future__ import annotations

import logging

import msgspec
from Cryptodome.Protocol import DH, HPKE
from Cryptodome.PublicKey import ECC

from concoord_ray.archive.bucket import Bucket

logger = logging.getLogger(__name__)

_REQUEST, _ANSWER = "guests/request", "guests/answer"
_CIPHER = HPKE.AEAD.CHACHA20_POLY1305


class _SecretRequest(msgspec.Struct, frozen=True):
    run_id: str
    public_key: bytes


class _SealedSecret(msgspec.Struct, frozen=True):
    request: bytes
    encapsulated_key: bytes
    sealed: bytes


class Applicant:
    """The guest's side: one request for the secret of one run."""

    def __init__(self, bucket: Bucket, run_id: str) -> None:
        self._bucket = bucket
        self._key = ECC.generate(curve="curve25519")
        self._request = msgspec.msgpack.encode(_SecretRequest(run_id, self._key.public_key().export_key(format="raw")))

    def ask(self) -> None:
        """Write the request. Safe to repeat. Raises ArchiveUnavailable."""
        self._bucket.put(_REQUEST, [self._request])

    def secret(self) -> bytes | None:
        """Return the secret, or None if the owner has not answered this request. Raises ArchiveUnavailable."""
        found = self._bucket.get(_ANSWER)
        if found is None or self._request not in found:
            return None
        try:
            answer = msgspec.msgpack.decode(found, type=_SealedSecret)
            cipher = HPKE.new(receiver_key=self._key, aead_id=_CIPHER, enc=answer.encapsulated_key, info=self._request)
            return bytes(cipher.unseal(answer.sealed))
        except ValueError as error:
            logger.warning("%s is damaged: %s", self._bucket.url_of(_ANSWER), error)
            return None


class Doorkeeper:
    """The owner's side: answers the requests for the secret of its run."""

    def __init__(self, bucket: Bucket, run_id: str, secret: bytes) -> None:
        self._bucket = bucket
        self._run_id = run_id
        self._secret = secret
        self._handled: bytes | None = None

    def answer(self) -> bool:
        """Answer a new request for this run's secret, and return whether there was one. Raises ArchiveUnavailable."""
        found = self._bucket.get(_REQUEST)
        if found is None or found == self._handled:
            return False
        answer = self._answer_to(found)
        if answer is not None:
            self._bucket.put(_ANSWER, [msgspec.msgpack.encode(answer)])
        self._handled = found
        return answer is not None

    def _answer_to(self, encoded: bytes) -> _SealedSecret | None:
        try:
            request = msgspec.msgpack.decode(encoded, type=_SecretRequest)
            if request.run_id != self._run_id:
                return None
            cipher = HPKE.new(
                receiver_key=DH.import_x25519_public_key(request.public_key), aead_id=_CIPHER, info=encoded
            )
        except ValueError as error:
            logger.warning("%s is damaged: %s", self._bucket.url_of(_REQUEST), error)
            return None
        return _SealedSecret(encoded, cipher.enc, cipher.seal(self._secret))
