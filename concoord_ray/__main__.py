"""Make ``python -m concoord_ray`` run the ``concoord`` command."""

import sys

from concoord_ray.cli.main import main

sys.exit(main())
