"""Create the files of tokens, so that only their user can read them. Importing this module loads no Ray."""

from __future__ import annotations

import contextlib
import os
import secrets
import tempfile
from pathlib import Path

from concoord_ray.errors import ConfigurationError


def create_token(path: Path) -> None:
    """Create the private file ``path`` with a random token, unless it exists. ``path`` has the form ``~/folder/file``.

    The file is linked into place, so in a race the first token wins, and no reader sees a partial file. Raises OSError.
    """
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as new:
        new.write(secrets.token_hex(32))
        new.flush()
        os.fsync(new.fileno())
        if os.geteuid() == 0:  # Under sudo, give the file and its folder to the home directory's owner.
            home = path.parents[1].stat()
            os.chown(path.parent, home.st_uid, home.st_gid, follow_symlinks=False)
            os.fchown(new.fileno(), home.st_uid, home.st_gid)
        with contextlib.suppress(FileExistsError):
            os.link(new.name, path)


def provide_rays_token() -> None:
    """Create Ray's token file if it is missing, and make it private. Do nothing if the environment names a token.

    Before 2.61, Ray lets every user read the file.
    """
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return
    try:
        path = Path.home() / ".ray" / "auth_token"
        if not path.exists():
            create_token(path)
        elif path.stat().st_mode & 0o077:
            path.chmod(0o600)
    except (OSError, RuntimeError) as error:  # ``Path.home`` raises RuntimeError if there is no home.
        raise ConfigurationError(f"Ray's token cannot be written: {error}. Fix that, or set RAY_AUTH_TOKEN.") from error
