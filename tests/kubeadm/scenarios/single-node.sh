# Switches a cluster with one control plane node from etcd 3.6 to Kontiki, by changing the image in the manifest.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

start_hub_and_nodes cp1
require "kubeadm creates a cluster" kubeadm_init "$KUBERNETES_NEW"
require "the node serves" eventually all_serve cp1
check "the member is etcd" runs_etcd cp1

pull_image cp1 "$KONTIKI_IMAGE"
install_package cp1
check "the member can be switched" follow_guide cp1 "Prepare every node"
start_writer
follow_guide cp1 "Switch the first node"
require "the kubelet starts Kontiki" eventually runs_kontiki cp1
require "the node serves again" eventually all_serve cp1
check "no acknowledged write is lost" no_write_is_lost
