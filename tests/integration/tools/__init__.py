"""The ``concoord`` command and ConCoord's tools work as the manual prints them."""
