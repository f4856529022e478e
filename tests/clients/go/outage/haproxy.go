package main

import (
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"strings"
	"syscall"
)

// haproxyConfig passes TLS through, and gives the first connection to the first member. Without shutdown-sessions, a
// failed check would have no effect on a gRPC client, which keeps its connection.
const haproxyConfig = `global
  nbthread 1
  maxconn 100
defaults
  mode tcp
  balance roundrobin
  option redispatch 1
  timeout connect 1s
  timeout client 1h
  timeout server 1h
  default-server check inter 1s fall 2 rise 2 on-marked-down shutdown-sessions
listen tcp
  bind fd@3
%[1]s
listen readyz
  bind fd@4
  option httpchk GET /readyz
  default-server port %[2]s
%[1]s
`

// startHAProxy starts a load balancer that ends with this process. It returns the endpoint that checks whether the
// members accept TCP connections, and the one that checks their /readyz.
func startHAProxy(members []string, metricsPort string) (tcp, readyz string) {
	var servers strings.Builder
	for _, member := range members {
		fmt.Fprintf(&servers, "  server %s %s\n", member, member)
	}
	command := exec.Command("haproxy", "-db", "-f", "/dev/stdin")
	command.Stdin = strings.NewReader(fmt.Sprintf(haproxyConfig, servers.String(), metricsPort))
	command.Stderr = os.Stderr
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	tcp, readyz = passListener(command), passListener(command)
	if err := command.Start(); err != nil {
		log.Fatalf("cannot start HAProxy, which is in the package haproxy: %v", err)
	}
	return tcp, readyz
}

// passListener gives command a listening socket, so that clients can connect before it has started. The result names
// localhost, which is in the certificate of every member.
func passListener(command *exec.Cmd) (endpoint string) {
	listener, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		log.Fatalf("cannot listen for HAProxy: %v", err)
	}
	defer listener.Close()
	file, err := listener.File()
	if err != nil {
		log.Fatalf("cannot pass a socket to HAProxy: %v", err)
	}
	command.ExtraFiles = append(command.ExtraFiles, file)
	return fmt.Sprintf("localhost:%d", listener.Addr().(*net.TCPAddr).Port)
}
