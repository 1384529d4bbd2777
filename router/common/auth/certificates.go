package auth

import (
	"crypto/x509"
	"fmt"
	"math/big"
	"regexp"
	"strings"
)

// A client certificate is revoked by serial number, which the holder cannot alter, because the CA has signed it. Revocation by a
// hash of the whole certificate could be evaded: the holder can turn the CA's ECDSA signature into a different valid signature,
// which changes the hash.

// Serial returns a certificate's serial number as OpenSSL prints it: two upper-case hexadecimal digits for each byte.
func Serial(c *x509.Certificate) string { return formatSerial(c.SerialNumber) }

func formatSerial(n *big.Int) string {
	digits := fmt.Sprintf("%X", n)
	return strings.Repeat("0", len(digits)%2) + digits
}

var serialDigits = regexp.MustCompile(`^[0-9A-Fa-f]{1,42}$`) // 42 digits allow 20 bytes (RFC 5280, 4.1.2.2) and a leading zero byte.

// ParseSerial puts a hexadecimal serial number, with or without colons, into the form that Serial returns.
func ParseSerial(text string) (string, error) {
	digits := strings.ReplaceAll(text, ":", "")
	if !serialDigits.MatchString(digits) {
		return "", fmt.Errorf("%.200q is not a serial number; use the hexadecimal digits that `openssl x509 -noout -serial` prints", text)
	}
	n, _ := new(big.Int).SetString(digits, 16)
	return formatSerial(n), nil
}

// CertificateCredential returns the name that Login.Credential uses for the certificate with the given serial number.
func CertificateCredential(serial string) string { return "certificate " + serial }

// Presented records the verified chains of the client's TLS certificate. Revoking that certificate then ends the login, even if
// the client has logged in with a password. Call Presented before Finish.
func (l *Login) Presented(chains [][]*x509.Certificate) {
	l.chains = chains
	l.serial = Serial(chains[0][0])
}

// checkCertificate returns an error if the cluster or a CA has revoked the client's certificate.
func (l *Login) checkCertificate() error {
	if l.serial == "" {
		return nil
	}
	if check := l.guard.cfg.CheckCRLs; check != nil {
		if err := check(l.chains); err != nil {
			return err
		}
	}
	return l.guard.current().checkCertificate(l.serial)
}

// CRLsChanged announces that the certificate revocation lists (CRLs) have changed. It calls the functions registered with
// Guard.Watch, which close the connections of clients that Config.CheckCRLs no longer accepts.
func (g *Guard) CRLsChanged() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.notifyLocked()
}

func (s *State) checkCertificate(serial string) error {
	if _, revoked := s.RevokedCertificates[serial]; revoked {
		return fmt.Errorf("the client certificate %s has been revoked", serial)
	}
	return nil
}
