// Package certs loads a node's TLS certificates and revocation lists from files, and reloads them when the files
// change. It also provides a small certificate authority (CA) for clusters that have none.
//
// A node's certificate has the node's name as a DNS name, besides its hosts. Nodes authenticate each other by that
// name, regardless of their addresses. A user's certificate has no DNS name; its common name is the user name.
package certs
