package access

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"os"
	"path/filepath"
	"testing"
)

func TestRevokeTakesACertificateWithADNSNameOnlyIfItIsNotValidForServers(t *testing.T) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		usages    []x509.ExtKeyUsage
		revocable bool
	}{
		"client only":           {[]x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}, true},
		"client and server":     {[]x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth}, false},
		"any usage":             {[]x509.ExtKeyUsage{x509.ExtKeyUsageAny}, false},
		"no extended key usage": {nil, false},
	} {
		template := &x509.Certificate{Subject: pkix.Name{CommonName: "shop"}, DNSNames: []string{"shop"}, ExtKeyUsage: c.usages}
		der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), "shop.crt")
		if err := os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, _, err := identifyCertificate(file); (err == nil) != c.revocable {
			t.Errorf("%s: got the error %v, want revocable = %v", name, err, c.revocable)
		}
	}
}
