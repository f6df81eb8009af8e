"""An object keeps its class, its keys and its state for as long as anybody can reach it, also through upgrades."""
