package access

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func newCertRevoke(env *command.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "revoke FILE|SERIAL",
		Short: "Revoke a user's certificate",
		Long: `Make all nodes refuse one client certificate, and close the connections that logged in with it. The certificate's user keeps its
subscriptions and its other credentials. Revocation does not affect the certificates that nodes use to connect to each other.

"posthouse user credentials" shows the serial numbers in use. "cert issue" and "cert renew" print them too.`,
		Example: `  posthouse cert revoke certs/billing.crt
  posthouse cert revoke 5A1F09C3D2E47B68 --description 'billing, stolen laptop'`,
		Args: cobra.ExactArgs(1),
	}
	description := cmd.Flags().String("description", "", "whose certificate it is, and why it is revoked (default: the user in FILE)")
	confirm := command.NewConfirmation(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		serial, user, err := identifyCertificate(args[0])
		if err != nil {
			return err
		}
		ended := loss.Login{Credential: auth.CertificateCredential(serial)}
		if ok, err := confirm.Proceed(func() (command.Preview, error) {
			// The rest of the preview needs only the role monitor, so make a request that needs the same role as the revocation.
			if _, err := env.Admin.RevokedCertificates(cmd.Context()); err != nil {
				return command.Preview{}, err
			}
			return previewRevocation(cmd.Context(), env, "revokes the certificate "+serial, ended)
		}); !ok {
			return err
		}
		revoked, err := env.Admin.RevokeCertificate(cmd.Context(), admin.RevokedCertificate{Serial: serial, Description: cmp.Or(*description, user)})
		if err != nil {
			return err
		}
		return env.Out.Printf(revoked, "revoked certificate %s\n", serial)
	}
	return cmd
}

// identifyCertificate returns the serial number for an argument, which is either a certificate file or a serial number. For a
// file, it also returns the certificate's user.
func identifyCertificate(fileOrSerial string) (serial, user string, err error) {
	c, err := certs.ReadCertificate(fileOrSerial)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if serial, err = auth.ParseSerial(fileOrSerial); err != nil {
			return "", "", exit.Usagef("there is no such file, and %v", err)
		}
		return serial, "", nil
	case err != nil:
		return "", "", err
	case c.IsCA:
		return "", "", fmt.Errorf("%s is a CA's certificate; name a user's, or remove the CA from amqp.tls.client-ca", fileOrSerial)
	case certs.LooksLikeNode(c):
		// Refuse what looks like a node's certificate. Revocation does not affect connections between nodes, so success would
		// wrongly suggest that the node is locked out.
		return "", "", fmt.Errorf("%s has DNS names and is valid for servers, like a node's certificate; "+
			"remove that member or router grant instead. If it is a user's, pass its serial number %s", fileOrSerial, auth.Serial(c))
	}
	return auth.Serial(c), c.Subject.CommonName, nil
}

func newCertRevoked(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "revoked",
		Short:   "List the revoked certificates",
		Example: "  posthouse cert revoked",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(ctx context.Context, _ []string) ([]admin.RevokedCertificate, error) {
			return env.Admin.RevokedCertificates(ctx)
		}, func(w io.Writer, all []admin.RevokedCertificate) {
			t := output.NewTable(w, "SERIAL", "DESCRIPTION")
			for _, c := range all {
				t.Row(c.Serial, c.Description)
			}
			t.Flush()
		}),
	}
}

func newCertUnrevoke(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "unrevoke FILE|SERIAL",
		Short:   "Accept a revoked certificate again",
		Example: "  posthouse cert unrevoke 5A1F09C3D2E47B68",
		Args:    cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(ctx context.Context, args []string) (admin.RevokedCertificate, error) {
			serial, _, err := identifyCertificate(args[0])
			if err != nil {
				return admin.RevokedCertificate{}, err
			}
			return env.Admin.UnrevokeCertificate(ctx, admin.SerialRef{Serial: serial})
		}, func(w io.Writer, c admin.RevokedCertificate) {
			fmt.Fprintf(w, "certificate %s is no longer revoked\n", c.Serial)
		}),
	}
}
