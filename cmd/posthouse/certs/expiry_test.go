package certs

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"testing"
	"time"
)

const day = 24 * time.Hour

// validFor returns the certificate of h in PEM, issued again by parent with a lifetime that begins at start.
func (h *holder) validFor(parent *holder, start time.Time, lifetime time.Duration) string {
	template := *h.cert
	template.NotBefore, template.NotAfter = start, start.Add(lifetime)
	der, err := x509.CreateCertificate(rand.Reader, &template, parent.cert, h.key.Public(), parent.key)
	if err != nil {
		h.t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

func TestExpiryCoversTheChainAndScalesWithTheLifetime(t *testing.T) {
	now := time.Now().Truncate(time.Second)
	root, stranger := newHolder(t, "root", 1, nil), newHolder(t, "root", 2, nil)
	middle := newHolder(t, "middle", 3, root)
	leaf := newHolder(t, "leaf", 4, middle)
	key, err := x509.MarshalPKCS8PrivateKey(leaf.key)
	if err != nil {
		t.Fatal(err)
	}
	longRoot, longMiddle := root.validFor(root, now, 3650*day), middle.validFor(root, now, 1000*day)
	longLeaf, shortLeaf := leaf.validFor(middle, now, 90*day), leaf.validFor(middle, now, day)
	oldRoot := root.validFor(root, now.Add(-400*day), 365*day)
	for name, tc := range map[string]struct {
		cert, ca        string
		expiry, warning time.Duration // from now
		expiring        string        // the common name in the first warning
	}{
		"90 days":            {longLeaf + longMiddle, longRoot, 90 * day, 76 * day, "leaf"},
		"24 hours":           {shortLeaf + longMiddle, longRoot, day, 18 * time.Hour, "leaf"},
		"intermediate":       {longLeaf + middle.validFor(root, now, 60*day), "", 60 * day, 46 * day, "middle"},
		"root":               {longLeaf + longMiddle, root.validFor(root, now, 80*day), 80 * day, 66 * day, "root"},
		"expired root":       {longLeaf + longMiddle, oldRoot, -35 * day, -49 * day, "root"},
		"root issued again":  {longLeaf + longMiddle, oldRoot + longRoot, 90 * day, 76 * day, "leaf"},
		"root of another CA": {longLeaf + longMiddle, stranger.validFor(stranger, now, day), 90 * day, 76 * day, "leaf"},
		"renewed certificate of an expiring CA": {
			shortLeaf + middle.validFor(root, now.Add(-355*day), 365*day), longRoot, day, -4 * day, "middle",
		},
	} {
		t.Run(name, func(t *testing.T) {
			write := func(text string) string {
				if text == "" {
					return ""
				}
				file := filepath.Join(t.TempDir(), "pem")
				if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
					t.Fatal(err)
				}
				return file
			}
			set := load(t, Files{write(tc.cert), write(string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}))), write(tc.ca)})
			expiry, warning := set.Expires()
			if expiry.Sub(now) != tc.expiry || warning.Sub(now) != tc.warning {
				t.Errorf("expiry in %v and warning in %v, want %v and %v", expiry.Sub(now), warning.Sub(now), tc.expiry, tc.warning)
			}
			if c := set.Expiring(warning.Add(-time.Second)); c != nil {
				t.Errorf("%q is expiring before the warning", c.Subject)
			}
			if c := set.Expiring(warning.Add(time.Second)); c == nil || c.Subject.CommonName != tc.expiring {
				t.Errorf("the warning is not about %q", tc.expiring)
			} else if set.IsLeaf(c) != (tc.expiring == "leaf") {
				t.Errorf("IsLeaf is wrong about %q", tc.expiring)
			}
		})
	}
}
