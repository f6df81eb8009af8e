"""Add the missing scenes to this Python's golden file: ``python -m tests.formats.scenes.write [EARLIER_RELEASE]``.

No scene is ever replaced. That of tensors is written only where PyTorch is installed.
"""

from __future__ import annotations

import os
import sys
import zipfile

from concoord_ray.protocol.snapshots import STATE_FORMAT
from tests.formats.scenes import beginnings
from tests.formats.scenes.stage import FOLDER, replica, stage, without_paths
from tests.support.releases import run_in_release


def main() -> None:
    os.environ[beginnings.IS_WRITING] = "1"
    path = FOLDER / f"scenes{STATE_FORMAT}-python3{sys.version_info.minor}.zip"
    with zipfile.ZipFile(path, "a", zipfile.ZIP_DEFLATED) as golden:
        for name, begin in beginnings.SCENES.items():
            if name not in golden.namelist():
                with stage() as ensemble:
                    _waiting_calls = begin(ensemble)  # To drop their refs would cancel some.
                    with replica()._executing():
                        golden.writestr(name, without_paths(bytes(replica().machine.snapshot())))


if __name__ == "__main__":
    if sys.argv[1:]:
        run_in_release(sys.argv[1], "tests.formats.scenes.write", CONCOORD_GOLDEN_FILES=str(FOLDER))
    else:
        main()
