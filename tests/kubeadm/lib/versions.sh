# The versions of the software that the nodes run. prepare.sh rebuilds its cache when one of them changes.
# shellcheck disable=SC2034 # Other files use the variables.

# The release must have containerd 2.1 or later, whose default seccomp profile blocks io_uring.
DEBIAN_SUITE=forky
DEBIAN_KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg

# The kubeadm of the old version deploys etcd 3.5, and that of the new version deploys etcd 3.6.
KUBERNETES_OLD=1.33.4
KUBERNETES_NEW=1.34.3

HELM_VERSION=4.2.0
