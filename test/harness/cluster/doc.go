// Package cluster runs clusters of real posthouse processes for tests. Nodes listen on 127.0.0.1, and can reach each other
// through proxies that a test disconnects, delays or stalls. A test can also kill, pause and restart nodes.
//
// The package uses only the command line and the admin API. Everything that it starts stops with the test.
package cluster
