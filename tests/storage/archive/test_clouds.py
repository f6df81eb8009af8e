"""The clouds' usual settings, throttling and limits, against a mock."""

from __future__ import annotations

import itertools
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from concoord_ray.errors import ArchiveUnavailable
from concoord_ray.storage.archive import bucket as module
from concoord_ray.storage.archive.aws_settings import find_aws_settings
from concoord_ray.storage.archive.bucket import Bucket, retrying_until
from concoord_ray.storage.archive.chain import Chain
from concoord_ray.storage.archive.manifest import RunInfo
from concoord_ray.storage.archive.store_errors import LoginFailed
from tests.support.cloud import Cloud, mock_cloud

PROFILE = "[profile work]\naws_access_key_id = profile\naws_secret_access_key = x\n"


@pytest.fixture
def cloud(tmp_path: Path) -> Iterator[Cloud]:
    with mock_cloud(tmp_path) as server:
        yield server


@pytest.fixture
def env(cloud: Cloud) -> Iterator[pytest.MonkeyPatch]:
    """Change the variables, which then have no keys."""
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("AWS_ACCESS_KEY_ID")
        patch.delenv("AWS_SECRET_ACCESS_KEY")
        yield patch


def use_profile(env: pytest.MonkeyPatch, text: str) -> None:
    (Path.home() / ".aws").mkdir(exist_ok=True)
    (Path.home() / ".aws/config").write_text(text)
    env.setenv("AWS_PROFILE", "work")


def patient(url: str, for_s: float = 60.0) -> Bucket:
    with retrying_until(time.monotonic() + for_s):
        return Bucket(url)


def fail_first(cloud: Cloud, n_requests: int, status: int, containing: str = "") -> None:
    counter = itertools.count()
    cloud.intercept = lambda _, target: status if containing in target and next(counter) < n_requests else None


def test_credentials_have_the_precedence_of_boto3(cloud: Cloud, env: pytest.MonkeyPatch) -> None:
    def signer() -> str:
        Bucket("s3://team/state").put("key", [b""])
        return cloud.signatures[-1][0]

    env.setenv("AWS_EC2_METADATA_DISABLED", "false")
    assert signer() == "instance"
    env.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{cloud.url}/container")
    assert signer() == "container"
    use_profile(env, PROFILE)
    assert signer() == "profile"
    env.setenv("AWS_ACCESS_KEY_ID", "variable")
    env.setenv("AWS_SECRET_ACCESS_KEY", "x")
    assert signer() == "variable"


def test_a_profile_gives_the_endpoint_for_the_keys_of_the_environment(cloud: Cloud, env: pytest.MonkeyPatch) -> None:
    env.setenv("AWS_ACCESS_KEY_ID", "variable")
    env.setenv("AWS_SECRET_ACCESS_KEY", "x")
    env.delenv("AWS_ENDPOINT_URL")
    use_profile(env, f"[profile work]\nregion = eu-west-3\nendpoint_url = {cloud.url}")
    assert find_aws_settings("team").store["endpoint"] == f"{cloud.url}/team"
    Bucket("s3://team/state").put("key", [b""])
    assert (cloud.signatures, list(cloud.objects)) == ([("variable", "eu-west-3")], ["state/key"])
    env.setenv("AWS_PROFILE", "mistyped")
    with pytest.raises(ArchiveUnavailable, match=r"the AWS settings cannot be used.*mistyped"):
        patient("s3://team").get("key")


def test_an_endpoint_that_boto3_would_ignore_is_refused(cloud: Cloud, env: pytest.MonkeyPatch) -> None:
    use_profile(env, PROFILE)
    env.setenv("AWS_ENDPOINT", cloud.url)
    assert find_aws_settings("team").store["endpoint"] == f"{cloud.url}/team"
    env.delenv("AWS_ENDPOINT_URL")
    with pytest.raises(LoginFailed, match="Set AWS_ENDPOINT_URL instead"):
        find_aws_settings("team")


def test_the_endpoint_for_s3_may_be_plain_http(cloud: Cloud, env: pytest.MonkeyPatch) -> None:
    use_profile(env, PROFILE)
    env.setenv("AWS_ENDPOINT_URL", f"{cloud.url}/other-services")
    env.setenv("AWS_ENDPOINT_URL_S3", cloud.url)
    Bucket("s3://team/state").put("key", [b""])
    assert list(cloud.objects) == ["state/key"]


@pytest.mark.parametrize(
    ("lines", "url"),
    [
        ("region = eu-west-3", "https://team.s3.eu-west-3.amazonaws.com"),
        ("region = cn-north-1", "https://team.s3.cn-north-1.amazonaws.com.cn"),
        ("region = us-gov-west-1\nuse_fips_endpoint = true", "https://team.s3-fips.us-gov-west-1.amazonaws.com"),
        ("endpoint_url = https://bucket.vpce-1.s3.amazonaws.com", "https://bucket.vpce-1.s3.amazonaws.com/team"),
    ],
)
def test_amazons_endpoints_are_those_of_boto3(lines: str, url: str, env: pytest.MonkeyPatch) -> None:
    """Signing a URL makes no request."""
    import obstore

    env.delenv("AWS_ENDPOINT_URL")
    use_profile(env, PROFILE + lines)
    signed = obstore.sign(Bucket("s3://team/state")._open(2.0), "GET", "key", timedelta(minutes=1))
    assert signed.startswith(f"{url}/state/key?")


@pytest.mark.skipif(shutil.which("openssl") is None, reason="needs openssl")
def test_a_private_certificate_is_trusted_by_aws_ca_bundle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key, certificate = tmp_path / "key", tmp_path / "certificate"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=store -addext subjectAltName=IP:127.0.0.1"
    options = ["-addext", "basicConstraints=critical,CA:FALSE", "-keyout", key, "-out", certificate]
    subprocess.run([*command.split(), *options], check=True, capture_output=True, timeout=60)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    with mock_cloud(tmp_path, tls):
        with pytest.raises(ArchiveUnavailable, match="CA certificates"):
            patient("s3://team").create("key", b"")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate))
        assert Bucket("s3://team").create("key", b"")


@pytest.mark.parametrize(
    ("url", "advice"), [("s3://team", "AWS_PROFILE"), ("gs://team", "GOOGLE_APP"), ("az://team", "AZURE_STORAGE_ACC")]
)
def test_without_credentials_the_error_comes_at_once_and_says_where_to_put_them(
    url: str, advice: str, cloud: Cloud, env: pytest.MonkeyPatch
) -> None:
    env.setenv("AWS_EC2_METADATA_DISABLED", "false")
    cloud.intercept = lambda *_: 404
    bucket = patient(url)
    with pytest.raises(ArchiveUnavailable, match=f"no credentials.*404.*{advice}"):
        bucket.get("key")
    cloud.shutdown()
    cloud.server_close()
    bucket = patient(url)
    with pytest.raises(ArchiveUnavailable, match=f"no credentials.*(refused|Could not connect).*{advice}"):
        bucket.get("key")
    assert bucket.failed_at_s < 0


@pytest.mark.parametrize("url", ["s3://team", "gs://team", "az://team"])
def test_a_failing_metadata_service_is_named_and_retried(url: str, cloud: Cloud, env: pytest.MonkeyPatch) -> None:
    env.setenv("AWS_EC2_METADATA_DISABLED", "false")
    cloud.intercept = lambda *_: 503
    with pytest.raises(ArchiveUnavailable, match=r"metadata service.*503"):
        Bucket(url).get("key")
    fail_first(cloud, 9, 503)
    assert patient(url).get("key") is None


@pytest.mark.parametrize("url", ["s3://team", "gs://team"])
def test_a_slow_metadata_service_is_named_and_retried(url: str, cloud: Cloud, env: pytest.MonkeyPatch) -> None:
    env.setenv("AWS_EC2_METADATA_DISABLED", "false")
    env.setattr(module, "_TIMEOUTS_S", (0.2,))
    is_well = threading.Event()
    cloud.intercept = lambda *_: None if is_well.wait(60) else 500
    with pytest.raises(ArchiveUnavailable, match=r"metadata service.*(Read timeout|TimedOut)") as raised:
        Bucket(url).get("key")
    assert "there are no credentials" not in str(raised.value)
    env.setattr(module.logger, "warning", lambda *_: is_well.set())
    assert patient(url).get("key") is None


@pytest.mark.parametrize("status", [429, 503])
def test_throttling_is_retried_until_the_deadline(status: int, cloud: Cloud) -> None:
    fail_first(cloud, 6, status)
    assert patient("s3://team").create("key", b"state")
    cloud.intercept = lambda *_: status
    for bucket in (patient("s3://team", 1.0), Bucket("s3://team")):
        with pytest.raises(ArchiveUnavailable, match=f"{status}.*overloaded"):
            bucket.get("key")


def test_an_archive_is_claimed_in_a_store_that_allows_one_write_a_second_to_a_name(cloud: Cloud) -> None:
    """Only the first claim has to wait. A later one may be part of a hand-over's pause."""
    cloud.write_interval_s = 1.0
    with retrying_until(time.monotonic() + 60):
        assert Chain("gs://team", "default").claim(RunInfo("first", "e", 0, "e", 1, "3.11"), None)
    chain = Chain("gs://team", "default")
    assert chain.claim(RunInfo("second", "e", 0, "e", 1, "3.11"), chain.last())


def test_a_refusal_is_not_retried(cloud: Cloud) -> None:
    fail_first(cloud, 1, 403)
    with pytest.raises(ArchiveUnavailable, match="403"):
        patient("s3://team").get("key")


def test_one_large_piece_is_uploaded_a_few_parts_at_a_time(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "_PART_BYTES", 1 << 20)
    in_flight, counts = set(), []

    def slow_link(_: str, target: str) -> None:
        in_flight.add(target)
        time.sleep(0.1)
        counts.append(len(in_flight))
        in_flight.remove(target)

    cloud.intercept = slow_link
    content = bytes(range(256)) * (16 << 12)
    Bucket("s3://team").put("key", [b"header", content])
    assert cloud.objects["key"] == b"header" + content
    assert max(counts) <= module._PARTS_AT_ONCE + 1  # The last, partial part does not wait.
