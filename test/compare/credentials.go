package main

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
)

const loginUser = "admin"

// credentials are the certificates and the password of a cluster with TLS and a login.
type credentials struct {
	caFile       string
	nodes        [3]certs.Issued
	password     string
	passwordFile string
	client       *tls.Config // trusts the CA
}

// newCredentials creates credentials, with their files in dir.
func newCredentials(dir string) (*credentials, error) {
	const validity = 365 * 24 * time.Hour
	ca, err := certs.InitCA(dir, "compare", validity)
	if err != nil {
		return nil, err
	}
	c := &credentials{
		caFile:       ca.Cert,
		password:     rand.Text(),
		passwordFile: filepath.Join(dir, "password"),
		client:       &tls.Config{RootCAs: x509.NewCertPool()},
	}
	for i, name := range nodeNames {
		c.nodes[i], err = certs.Issue(dir, certs.Request{Node: name, Hosts: []string{"127.0.0.1"}, Validity: validity})
		if err != nil {
			return nil, err
		}
	}
	pem, err := os.ReadFile(ca.Cert)
	if err != nil {
		return nil, err
	}
	if !c.client.RootCAs.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s holds no certificate", ca.Cert)
	}
	return c, os.WriteFile(c.passwordFile, []byte(c.password), 0o600)
}
