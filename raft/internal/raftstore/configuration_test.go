package raftstore

import (
	"bytes"
	"errors"
	"testing"

	hraft "github.com/hashicorp/raft"
)

// A value that declares more bytes than it has must not reach the library's decoder, which would allocate them.
func TestConfigurationLengthsAreChecked(t *testing.T) {
	good := hraft.EncodeConfiguration(hraft.Configuration{Servers: []hraft.Server{{ID: "a/0123.0",
		Address: hraft.ServerAddress(bytes.Repeat([]byte("x"), 1<<17))}}})
	if c, err := DecodeConfiguration(good); err != nil || len(c.Servers) != 1 || len(c.Servers[0].Address) != 1<<17 {
		t.Fatalf("read: %d servers, %v", len(c.Servers), err)
	}
	for name, b := range map[string][]byte{
		"none":              nil,
		"truncated":         good[:len(good)-1],
		"trailing byte":     append(bytes.Clone(good), 0),
		"extension of 3 GB": []byte("\x81\xa1x\xc9\xc7Hv\xff\xff\xff\xff"),
		"bytes of 3 GB":     []byte("\x81\xa1x\xc6\xc7Hv\xff"),
		"text of 3 GB":      []byte("\x81\xa1x\xdb\xc7Hv\xff"),
		"list of 4 G":       []byte("\x81\xa7Servers\xdd\xff\xff\xff\xff"),
		"map of 4 G":        []byte("\xdf\xff\xff\xff\xff"),
		"truncated length":  []byte("\x81\xa1x\xdb\xc7"),
		"reserved type":     []byte("\xc1"),
	} {
		if validMsgpack(b) {
			t.Errorf("%s: accepted", name)
		}
		if _, err := DecodeConfiguration(b); !errors.Is(err, ErrConfiguration) {
			t.Errorf("%s: %v", name, err)
		}
	}
	for _, b := range []string{"\xc0", "\x7f", "\xff", "\xca1234", "\xcb12345678", "\xcf12345678", "\xd212", "\xcc1",
		"\xc5\x00\x01x", "\xde\x00\x01\xa1k\xd9\x01v", "\xdc\x00\x02\xc2\xc3"} {
		if want := b != "\xd212"; validMsgpack([]byte(b)) != want {
			t.Errorf("validMsgpack(%x) = %t", b, !want)
		}
	}
}
