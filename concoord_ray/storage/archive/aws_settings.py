"""Ask boto3 for the credentials, region, endpoint and CA certificates of an S3 bucket, and pass them to ``obstore``.

So AWS's variables and profiles mean what they mean to AWS's own tools. ``obstore`` reads no profiles, and has another
order of precedence.
"""

from __future__ import annotations

import os
from datetime import datetime, timedelta, timezone
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import botocore.session
from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import ConnectionClosedError, CredentialRetrievalError, ReadTimeoutError
from botocore.loaders import create_loader

from concoord_ray.storage.archive.store_errors import TRANSIENT_STATUSES, LoginFailed

#: boto3 renews credentials at least this long before they expire.
_CREDENTIALS_TTL = timedelta(minutes=10)
_LOG_IN = "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or give the machine a role"
#: Sessions share the description of S3's API, which is slow to load.
_shared_loader = cache(create_loader)


class AwsSettings(NamedTuple):
    """The arguments for ``obstore``'s S3 store, and the options for its HTTP client."""

    store: dict[str, Any]
    client: dict[str, Any]


class _NotSent(Exception):
    """Stops a request whose URL is all that is needed."""


def find_aws_settings(bucket: str) -> AwsSettings:
    """Return the settings that boto3 would use for a bucket. This may ask for credentials. Raises LoginFailed."""
    try:
        session = botocore.session.Session()
        session.register_component("data_loader", _shared_loader())
        region = os.environ.get("AWS_REGION") or session.get_config_variable("region") or "us-east-1"
        session.set_config_variable("region", region)  # Also for the request that assumes a role.
        provider = partial(_current_keys, session.get_credentials() or _retry_metadata_service(session))
        provider()  # Some credentials log in at their first use.
        url = _url_of(session, bucket)
        client: dict[str, Any] = {"allow_http": url.startswith("http://")}
        if ca_bundle := session.get_config_variable("ca_bundle"):
            client["root_certificate"] = Path(ca_bundle).expanduser().read_bytes()
    except LoginFailed:
        raise
    except Exception as error:  # A profile may log in through any service or program, and each has its own errors.
        raise LoginFailed(f"the AWS settings cannot be used: {error}", is_transient=_is_transient(error)) from None
    if (ignored := os.environ.get("AWS_ENDPOINT")) and not url.startswith(ignored.rstrip("/")):
        # Other S3 clients read this variable. Ignoring it would send the data to Amazon instead.
        raise LoginFailed("boto3 does not read AWS_ENDPOINT. Set AWS_ENDPOINT_URL instead", is_transient=False)
    # With ``virtual_hosted_style_request``, ``obstore`` adds no bucket to the endpoint. But no argument overrides the
    # variable, whose URL has no bucket. boto3 has then used that URL too.
    store = {"endpoint": url, "virtual_hosted_style_request": not os.environ.get("AWS_ENDPOINT_URL_S3")}
    return AwsSettings({**store, "region": region, "credential_provider": provider}, client)


def _current_keys(credentials: Any) -> dict[str, Any]:
    """Return the keys in ``obstore``'s form. boto3 renews them if they are about to expire."""
    keys = credentials.get_frozen_credentials()
    return {
        "access_key_id": keys.access_key,
        "secret_access_key": keys.secret_key,
        "token": keys.token,
        "expires_at": datetime.now(timezone.utc) + _CREDENTIALS_TTL,
    }


def _url_of(session: Any, bucket: str) -> str:
    """Return the URL of a bucket, whose name is in the host or in the path. No request is made."""

    def stop(params: dict[str, Any], **_: Any) -> NoReturn:
        raise _NotSent(params["url"])

    client = session.create_client("s3", config=Config(signature_version=UNSIGNED))
    client.meta.events.register("before-call.s3.HeadBucket", stop)
    try:
        client.head_bucket(Bucket=bucket)
    except _NotSent as stopped:
        return str(stopped).rstrip("/")
    raise AssertionError("boto3 has not announced its request")


def _retry_metadata_service(session: Any) -> Any:
    """Ask the instance metadata service for credentials once more, or raise LoginFailed with the true reason.

    boto3 does not tell a machine without a role from a service that is slow or throttles. So watch its requests.
    """
    provider = session.get_component("credential_provider").get_provider("iam-role")
    http = provider._role_fetcher._session
    send = http.send
    failures = []

    def watched_send(request: Any) -> Any:
        try:
            response = send(request)
        except Exception as error:
            failures.append((str(error), _is_transient(error)))
            raise
        if response.status_code != 200:
            failures.append((f"HTTP {response.status_code}", response.status_code in TRANSIENT_STATUSES))
        return response

    http.send = watched_send
    try:
        if (credentials := provider.load()) is not None:
            return credentials
    finally:
        http.send = send
    if transient := [reason for reason, is_transient in failures if is_transient]:
        raise LoginFailed(f"the instance metadata service has failed: {transient[-1]}", is_transient=True)
    asked = f", and the instance metadata service gave none ({failures[-1][0]})" if failures else ""
    raise LoginFailed(f"there are no credentials{asked}. {_LOG_IN}", is_transient=False)


def _is_transient(error: Exception) -> bool:
    """Return whether a service that hands out credentials was reached, and may answer another time."""
    if isinstance(error, CredentialRetrievalError):
        return bool(error.kwargs["provider"] == "container-role")  # A variable has said that this service exists.
    return isinstance(error, (ReadTimeoutError, ConnectionClosedError))
