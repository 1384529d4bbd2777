// Package storagetest helps test code that uses package storage. It provides an in-memory file system with simulated
// power loss, injected faults, limited space, crash points and corruption.
package storagetest
