"""A user's private files: the default security token, and the directory of a Ray cluster that the CLI starts.

The token authenticates clients that join an ensemble by address. Anyone who has it can run code in the ensemble.
"""

from __future__ import annotations

import os
from pathlib import Path

from concoord_ray.errors import ConfigurationError
from concoord_ray.on_ray.token_files import create_token

#: The permissions of the group and of all others.
_OTHERS = 0o077


def token_file() -> Path:
    """Return the path of the user's token file. Under ``sudo`` this is the file of the user who ran ``sudo``."""
    user = os.environ.get("SUDO_USER", "") if os.geteuid() == 0 else ""
    return Path(os.path.expanduser(f"~{user}"), ".concoord", "token")


def users_token() -> str:
    """Return the token in ``token_file()``. If that file does not exist, first create it with a random token.

    Raises ConfigurationError if the file cannot be read or created, is empty, or is open to other users.
    """
    path = token_file()
    otherwise = "or set CONCOORD_TOKEN to a long random string, the same for all terminals and proxies"
    if not path.is_absolute():  # "~" could not be expanded.
        raise ConfigurationError(f"This user has no home directory for a security token. Set HOME, {otherwise}.")
    try:
        if not path.exists():
            create_token(path)
        mode = path.stat().st_mode
        token = path.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(
            f"The security token in {path} cannot be used: {error}. Fix it, {otherwise}."
        ) from None
    if mode & _OTHERS:
        raise ConfigurationError(
            f"{path} is open to other users, who could run code as you with that security token. Run: chmod 600 {path}"
        )
    if not token:
        raise ConfigurationError(f"{path} is empty. Delete it to get a new security token, {otherwise}.")
    return token


def private_directory(parent: Path) -> Path:
    """Return this user's private directory in ``parent``, and create it if it is missing.

    ``parent`` may be world-writable, as ``/tmp`` is, so another user may have created the directory first.

    Raises ConfigurationError if the directory cannot be created, belongs to another user, or is open to others.
    """
    directory = parent / f"concoord-{os.geteuid()}"
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = directory.lstat()
    except OSError as error:
        raise ConfigurationError(
            f"{directory} cannot be created: {error}. Name another place in RAY_TMPDIR."
        ) from error
    if status.st_uid != os.geteuid() or status.st_mode & _OTHERS:
        raise ConfigurationError(
            f"{directory} is not private to this user. If it and all its files are yours, run `chmod 700 {directory}`. "
            f"Otherwise set RAY_TMPDIR."
        )
    return directory
