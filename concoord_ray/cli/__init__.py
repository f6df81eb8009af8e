"""The ``concoord`` command. ``main`` lists the subcommands with their modules, and ``classic`` has ConCoord's tools."""
