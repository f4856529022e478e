#!/usr/bin/env bash
# sigs.k8s.io/yaml 1.6.0, with which etcd 3.7 reads its configuration file: a merge key (<<) replaces a key
# that is written above it in the same mapping. YAML 1.1 says that a merge never replaces an explicit key.
#
# Output seen:
#   {"base":{"size":1},"key-first":{"size":1},"merge-first":{"size":2}}
#
# The script needs Go, and fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cat >main.go <<'END'
package main

import (
	"fmt"

	"sigs.k8s.io/yaml"
)

func main() {
	json, err := yaml.YAMLToJSON([]byte(`
base: &base {size: 1}
key-first: {size: 2, <<: *base}
merge-first: {<<: *base, size: 2}
`))
	if err != nil {
		panic(err)
	}
	fmt.Println(string(json))
}
END
go mod init finding
go get sigs.k8s.io/yaml@v1.6.0
output=$(go run .)
echo "$output"
[ "$output" = '{"base":{"size":1},"key-first":{"size":1},"merge-first":{"size":2}}' ]
