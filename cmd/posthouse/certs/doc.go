// Package certs loads a node's TLS certificates and revocation lists from files, and reloads them when the files
// change. It also provides a small certificate authority (CA) for clusters that have none.
//
// A node's certificate has the node's name as a DNS name, besides its hosts. Nodes authenticate each other by that
// name, regardless of their addresses. It is valid for both servers and clients.
//
// A user's certificate has the user name as its common name. If a CA of the nodes has signed it, it must either have no DNS
// name or be valid only for clients, so that no certificate is both a node's and a user's.
package certs
