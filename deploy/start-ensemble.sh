#!/usr/bin/env bash
# Start the ensemble, or leave it alone if it is well. The head runs this in the background whenever Ray has started
# there; what it says is in ~/concoord_init.log. Needs `concoord` on the PATH, and a Ray cluster on this machine.

source "$(dirname "$0")/settings.sh"
# A new ensemble waits for three machines. A saved one continues as soon as two with its data have joined.
exec concoord init --wait-for-nodes 3 --timeout 3600
