// Package certs loads a node's TLS certificates and revocation lists from files, and reloads them when the files change. The
// package also provides a small certificate authority (CA) for clusters that have none.
//
// A node's certificate is valid for both servers and clients. Its DNS names include the node's name, by which nodes authenticate
// each other regardless of their addresses.
//
// A user's certificate has the user name as the common name. A user must not be able to pose as a node with that certificate. So
// if users and nodes share a CA, a user's certificate must have no DNS name, or be valid only for clients.
package certs
