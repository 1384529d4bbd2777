//go:build !unix

package node

func becomeOwner(string) error { return nil }
