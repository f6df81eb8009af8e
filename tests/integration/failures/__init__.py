"""An answered call survives the death of members and nodes, and the ensemble repairs itself."""
