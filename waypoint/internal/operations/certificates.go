package operations

import (
	"context"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const maxRevocationDescription = 256 // bytes

func revocationView(serial, description string) admin.RevokedCertificate {
	return admin.RevokedCertificate{Serial: serial, Description: description}
}

// RevokedCertificates lists the revoked client certificates.
func (a *Admin) RevokedCertificates(ctx context.Context) ([]admin.RevokedCertificate, error) {
	return listAuth(ctx, a, func(s *auth.State) map[string]string { return s.RevokedCertificates }, revocationView)
}

// RevokeCertificate revokes a client certificate.
func (a *Admin) RevokeCertificate(ctx context.Context, req admin.RevokedCertificate) (admin.RevokedCertificate, error) {
	serial, err := checkRevocation(req)
	if err != nil {
		return admin.RevokedCertificate{}, err
	}
	return changeAuth(ctx, a, func(s *auth.State) (admin.RevokedCertificate, error) {
		s.RevokedCertificates[serial] = req.Description
		return revocationView(serial, req.Description), nil
	})
}

// UnrevokeCertificate makes a revoked certificate valid again.
func (a *Admin) UnrevokeCertificate(ctx context.Context, ref admin.SerialRef) (admin.RevokedCertificate, error) {
	serial, err := checkRevocation(admin.RevokedCertificate{Serial: ref.Serial})
	if err != nil {
		return admin.RevokedCertificate{}, err
	}
	return changeAuth(ctx, a, func(s *auth.State) (admin.RevokedCertificate, error) {
		description, revoked := s.RevokedCertificates[serial]
		if !revoked {
			return admin.RevokedCertificate{}, admin.Errorf(admin.ErrNotFound, "certificate %s is not revoked; see `posthouse cert revoked`", serial)
		}
		delete(s.RevokedCertificates, serial)
		return revocationView(serial, description), nil
	})
}

// checkRevocation validates a request, and returns the serial number in canonical form.
func checkRevocation(req admin.RevokedCertificate) (string, error) {
	serial, err := auth.ParseSerial(req.Serial)
	if err != nil {
		return "", invalidf("serial: %v", err)
	}
	if len(req.Description) > maxRevocationDescription {
		return "", invalidf("description: has %d bytes; use at most %d", len(req.Description), maxRevocationDescription)
	}
	return serial, nil
}

// planRevocations adds the manifest's revocations. Revocations are never pruned, because applying an old manifest would otherwise
// make a stolen certificate valid again.
func (p *plan) planRevocations() {
	listed := nameSet{}
	for i, wanted := range p.manifest.RevokedCertificates {
		at := manifestLocation{admin.SectionRevokedCertificates, i}
		serial, err := checkRevocation(wanted)
		if !p.check(at, err) || !p.check(at, listed.add(serial)) {
			continue
		}
		var before []model.Entry
		if description, revoked := p.access.RevokedCertificates[serial]; revoked {
			before = []model.Entry{textEntry("description", description)}
		}
		p.access.RevokedCertificates[serial] = wanted.Description
		c := p.record("revoked-certificate", serial, before, []model.Entry{textEntry("description", wanted.Description)})
		if c.Action == admin.ActionCreated {
			c.Revokes = []string{auth.CertificateCredential(serial)}
		}
	}
}
