# What the ensemble is. Every shell on the machines reads this, so Ray, its jobs and `concoord init` all agree.

# Without storage an ensemble answers faster, and is forgotten when it stops.
export CONCOORD_STORAGE=~/concoord_data
# Each of the three acceptors and replicas has a machine of its own.
export CONCOORD_PLACEMENT=STRICT_SPREAD
# A program that comes before the machines with the data gets an error, and does not start an empty ensemble.
export CONCOORD_IMPLICIT_START=0
