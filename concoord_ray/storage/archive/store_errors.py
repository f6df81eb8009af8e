"""Explain the errors of ``obstore``: why a request has failed, what to check, and whether a retry may succeed.

``obstore`` gives these facts only as text: a summary, and then a dump of the error's causes.
"""

from __future__ import annotations

import re
from typing import NamedTuple

#: The HTTP statuses of throttling and of a server's passing faults.
TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)
_STATUS = re.compile(r"status code: (\d+)")
#: Matches a connection that has broken, and an error that S3 reports in a response with the status 200.
_INTERRUPTED = re.compile(r"Connection reset|Broken pipe|Incomplete(Message|Body)|InternalError|SlowDown")
#: Matches the path of a request to Google's or Azure's metadata service, which is asked if there are no credentials.
_METADATA = re.compile(r"/computeMetadata/|/metadata/identity/")
_NOT_CONNECTED = re.compile(r"kind: Connect\b|\bConnect,")
#: The advice for missing credentials, by the scheme of the URL.
_LOG_IN = {"gs": "set GOOGLE_APPLICATION_CREDENTIALS", "az": "set AZURE_STORAGE_ACCOUNT_KEY"}
#: Finds the innermost cause in the dump of an error of the HTTP client, which has no response of the store in it.
_INNERMOST_CAUSE = re.compile(r"reqwest::Error \{\n.*\n *(?:source|error|message): (.*)", re.DOTALL)
#: Matches the dump's punctuation, and URLs, which may contain credentials.
_NOT_SHOWN = re.compile(r'[(){}",]|\w+://\S*')


class LoginFailed(ValueError):
    """There are no credentials for a store, or its settings are unusable."""

    def __init__(self, reason: str, *, is_transient: bool) -> None:
        super().__init__(reason)
        self.is_transient = is_transient


class Failure(NamedTuple):
    """One failed attempt of a request."""

    #: The reason and the advice, as the end of a sentence.
    text: str
    #: Whether the same request may succeed later, with no change of the settings.
    is_transient: bool
    #: Whether a longer timeout may help.
    is_timeout: bool = False


def explain(error: Exception, scheme: str, *, is_late: bool) -> Failure:
    """Explain the error of a request to a URL with this scheme. ``is_late`` says that it came after the timeout."""
    if isinstance(error, LoginFailed):
        return Failure(str(error).rstrip("."), error.is_transient)
    reason = _reason_of(error)
    status = _STATUS.search(reason)
    is_timeout = is_late and status is None
    is_transient = int(status[1]) in TRANSIENT_STATUSES if status else is_timeout or bool(_INTERRUPTED.search(reason))
    if scheme in _LOG_IN and _METADATA.search(reason):
        text = f"the cloud's metadata service gave no credentials ({reason}). If this machine has no role, "
        if _NOT_CONNECTED.search(str(error)):  # Outside of the cloud, there is no such service.
            return Failure(text + _LOG_IN[scheme], is_transient=False)
        return Failure(text + _LOG_IN[scheme], is_transient, is_timeout)
    advice = "the directory" if scheme == "file" else "the URL, the credentials, the region and the network"
    if re.search("CA certificates|UnknownIssuer", reason):
        advice = "this machine's CA certificates: install the package ca-certificates, or set SSL_CERT_FILE"
    elif status and is_transient:
        advice = "the store, which is overloaded or out of order"
    if is_timeout:
        reason = f"no answer in time ({reason})"
    return Failure(f"{reason}. Check {advice}", is_transient, is_timeout)


def _reason_of(error: Exception) -> str:
    """Return a short description of ``error`` for logs.

    Most of the store's response is left out, because it may quote the request's token or signature.
    """
    summary, _, dump = str(error).partition("Debug source:")
    text, *body = re.split(r"<\?xml|<Error", summary, maxsplit=1)
    if cause := _INNERMOST_CAUSE.search(dump):  # The summary then says only "builder error", or the like.
        text = f"{text.rstrip()}: {_NOT_SHOWN.sub('', cause[1])}"
    details = re.findall(r"<(?:Code|Message|Details)>([^<]*)", "".join(body))
    return " ".join(f"{text} {': '.join(details)}".split()).rstrip(".")
