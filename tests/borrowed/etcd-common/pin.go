// Package pin imports etcd's test framework, so that go.mod and go.sum pin its version. run.sh builds the
// tests from that module.
package pin

import _ "go.etcd.io/etcd/tests/v3/framework"
