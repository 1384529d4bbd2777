package admin

import (
	"context"
	"net/http"
)

// Paths of revoked client certificates.
const (
	PathRevokedCertificates = "/v1/revoked-certificates"
	PathRevokedCertificate  = PathRevokedCertificates + "/{serial}"
)

// RevokedCertificate is a client certificate that cannot be used to log in, regardless of which CA has signed it.
type RevokedCertificate struct {
	Serial      string `json:"serial" doc:"The certificate's serial number in hexadecimal. A request may have colons in it."`
	Description string `json:"description,omitempty" doc:"Whose it was, and why it is revoked. At most 256 bytes."`
}

// SerialRef identifies a revoked certificate.
type SerialRef struct {
	Serial string `json:"-" path:"serial" doc:"The certificate's serial number in hexadecimal."`
}

// RevokedCertificates lists the revoked certificates, sorted by serial number.
func (c *Client) RevokedCertificates(ctx context.Context) ([]RevokedCertificate, error) {
	return call[[]RevokedCertificate](ctx, c, http.MethodGet, PathRevokedCertificates, nil)
}

// RevokeCertificate refuses further logins with a client certificate, and closes the connections that logged in with the
// certificate. Revoking a certificate again replaces the description.
func (c *Client) RevokeCertificate(ctx context.Context, req RevokedCertificate) (RevokedCertificate, error) {
	return call[RevokedCertificate](ctx, c, http.MethodPost, PathRevokedCertificates, req)
}

// UnrevokeCertificate undoes RevokeCertificate. It fails with [ErrNotFound] if the certificate is not revoked.
func (c *Client) UnrevokeCertificate(ctx context.Context, ref SerialRef) (RevokedCertificate, error) {
	return call[RevokedCertificate](ctx, c, http.MethodDelete, PathRevokedCertificate, ref)
}
