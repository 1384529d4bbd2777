package stream

import (
	"bytes"
	"errors"
	"io"
	"reflect"
	"testing"

	"github.com/posthouse/posthouse/raft/internal/membership"
	"github.com/posthouse/posthouse/storage/protocol"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

var testPreamble = Preamble{
	Versions: protocol.Supported(), Kind: KindRaft, Group: 7, Cluster: "cluster", Formation: "0123", From: "a/1.0", To: "b/2.0",
	Incarnation: membership.Incarnation{Number: 3, Nonce: "boot"},
}

func TestPreambleIsReadExactlyAndRejectedIfMalformed(t *testing.T) {
	b := testPreamble.append(nil)
	r := bytes.NewReader(append(b, "behind"...))
	got, err := readPreamble(r)
	if err != nil || !reflect.DeepEqual(got, testPreamble) {
		t.Fatalf("read %+v, %v", got, err)
	}
	if rest, _ := io.ReadAll(r); string(rest) != "behind" {
		t.Errorf("bytes after the preamble were consumed: %q is left", rest)
	}
	for i := range b {
		if _, err := readPreamble(bytes.NewReader(b[:i])); err == nil {
			t.Errorf("accepted a preamble truncated to %d of %d bytes", i, len(b))
		}
	}
	for name, change := range map[string]func([]byte){
		"magic":          func(b []byte) { b[0] = 'X' },
		"inner length":   func(b []byte) { b[14] = 0xff },
		"claimed length": func(b []byte) { b[11] = 0xff },
	} {
		c := bytes.Clone(b)
		change(c)
		if _, err := readPreamble(bytes.NewReader(c)); !errors.Is(err, errPreamble) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestHandshakeResponseCarriesItsStatusAndText(t *testing.T) {
	if text, err := readResponse(bytes.NewReader(Response{Text: "3/boot"}.append(nil))); err != nil || text != "3/boot" {
		t.Errorf("OK is read as %q, %v", text, err)
	}
	var r *Refusal
	_, err := readResponse(bytes.NewReader(Response{StatusDisconnected, "why"}.append(nil)))
	if !errors.As(err, &r) || r.Status != StatusDisconnected || r.Text != "why" {
		t.Errorf("a refusal is read as %v", err)
	}
}

func FuzzPreamble(f *testing.F) {
	f.Add(testPreamble.append(nil))
	f.Add([]byte(preambleMagic))
	f.Fuzz(func(t *testing.T, b []byte) {
		testenv.LimitCost(t, len(b))
		if p, err := readPreamble(bytes.NewReader(b)); err == nil {
			again, err := readPreamble(bytes.NewReader(p.append(nil)))
			if err != nil || !reflect.DeepEqual(again, p) {
				t.Fatalf("%+v is read again as %+v, %v", p, again, err)
			}
		}
		_, _ = readResponse(bytes.NewReader(b))
	})
}
