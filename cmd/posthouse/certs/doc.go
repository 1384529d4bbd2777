// Package certs loads a node's TLS certificates and revocation lists from files, and reloads them when the files change. The
// package also provides a small certificate authority (CA) for clusters that have none.
//
// A node's certificate is valid for both servers and clients, and has the node's name as a DNS name in addition to the node's
// hosts. Nodes authenticate each other by that name, regardless of their addresses.
//
// A user's certificate has the user name as the common name. If a CA of the nodes has signed a user's certificate, the
// certificate must either have no DNS name or be valid only for clients, so that no certificate is both a node's and a user's.
package certs
