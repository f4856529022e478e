apiVersion: v2
name: kontiki
description: A Kontiki cluster, which serves the etcd v3 API, with TLS and continuous backups.
type: application
# The chart has the version of the Kontiki release, and appVersion is the tag of that release's image.
version: 0.4.0
appVersion: 3.7.5-kontiki.0.4.0
kubeVersion: ">=1.25.0-0"
