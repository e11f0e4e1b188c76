"""Records a cluster of a release. `host` runs its programs, and the other modules fill it with cases."""
