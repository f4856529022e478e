//! Continuous backups of an etcd cluster, and restores to a revision or a time.
