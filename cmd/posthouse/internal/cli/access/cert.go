package access

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
)

func newCert(env *command.Env) *cobra.Command {
	local := []*cobra.Command{newCertInit(env), newCertIssue(env), newCertRenew(env)}
	remote := env.UseAdminAPI(newCertRevoke(env), newCertRevoked(env), newCertUnrevoke(env))
	return command.Group(&cobra.Command{
		Use:   "cert",
		Short: "Create a CA, and issue and revoke certificates",
		Long: `Create a CA, then issue one certificate per node and one per user who logs in without a password. All files are PEM.

You can use your own CA instead: a node's certificate must have the node's name among its DNS names, and be valid for
both servers and clients. A node reloads a certificate when its file changes.`,
		Example: `  posthouse cert init --dir certs --cluster orders
  posthouse cert issue --dir certs --node a --host 10.0.0.1 --host a.example.com
  posthouse cert issue --dir certs --user billing
  posthouse serve --node a --cluster.tls.cert certs/a.crt --cluster.tls.key certs/a.key --cluster.tls.ca certs/ca.crt ...`,
	}, append(local, remote...)...)
}

func newCertInit(env *command.Env) *cobra.Command {
	var dir, cluster, valid string
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Create the cluster's CA: ca.crt and ca.key",
		Long: `Create the cluster's CA. Give ca.crt to every node and client. Keep ca.key, which signs certificates, off the nodes.
An existing CA is never overwritten.`,
		Example: "  posthouse cert init --dir certs --cluster orders",
		Args:    cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(context.Context, []string) (certs.Issued, error) {
			d, err := command.ParseValidity(valid)
			if err != nil {
				return certs.Issued{}, err
			}
			return certs.InitCA(dir, cluster, d)
		}, printCertificate),
	}
	cmd.Flags().StringVar(&dir, "dir", "certs", "directory for the CA and its certificates")
	cmd.Flags().StringVar(&cluster, "cluster", "posthouse", "cluster name, shown in the certificate's subject")
	cmd.Flags().StringVar(&valid, "valid", "3650d", "validity period")
	return cmd
}

func newCertIssue(env *command.Env) *cobra.Command {
	var dir, valid string
	var r certs.Request
	cmd := &cobra.Command{
		Use:   "issue",
		Short: "Issue a certificate for a node or a user",
		Example: `  posthouse cert issue --dir certs --node a --host 10.0.0.1 --host a.example.com
  posthouse cert issue --dir certs --user billing --valid 90d`,
		Args: cobra.NoArgs,
		RunE: command.RunAndPrint(env, func(context.Context, []string) (issued certs.Issued, err error) {
			if (r.Node == "") == (r.User == "") {
				return issued, exit.Usagef("pass exactly one of --node and --user")
			}
			if r.Validity, err = command.ParseValidity(valid); err != nil {
				return issued, err
			}
			return certs.Issue(dir, r)
		}, printCertificate),
	}
	f := cmd.Flags()
	f.StringVar(&dir, "dir", "certs", "directory of the CA, where the certificate is written")
	f.StringVar(&r.Node, "node", "", "node name, as in its configuration")
	f.StringArrayVar(&r.Hosts, "host", nil, "host name or IP address by which clients reach the node (repeatable)")
	f.StringVar(&r.User, "user", "", "name of the user that the certificate identifies")
	f.StringVar(&valid, "valid", "365d", "validity period, capped at the CA's expiry")
	f.BoolVar(&r.Overwrite, "force", false, "replace an existing certificate; to keep its names, use cert renew instead")
	return cmd
}

func newCertRenew(env *command.Env) *cobra.Command {
	var dir, key, valid string
	var newCA bool
	cmd := &cobra.Command{
		Use:   "renew FILE",
		Short: "Replace a certificate with a new one for the same names",
		Long:  "Replace the certificate in FILE, and its key, with new ones for the same names. A node reloads them without a restart.",
		Example: `  posthouse cert renew certs/a.crt
  posthouse cert renew posthouse-cluster/a/node.crt   # after cluster init
  posthouse cert renew --dir /media/vault/ca node.crt`,
		Args: cobra.ExactArgs(1),
		RunE: command.RunAndPrint(env, func(_ context.Context, args []string) (certs.Issued, error) {
			d, err := command.ParseValidity(valid)
			if err != nil {
				return certs.Issued{}, err
			}
			file := args[0]
			if dir = cmp.Or(dir, certs.FindCA(file)); dir == "" {
				return certs.Issued{}, exit.Usagef("found no ca.key next to %s, or in ../ca from there; name the CA's directory with --dir", file)
			}
			return certs.Renew(dir, certs.Pair{Cert: file, Key: cmp.Or(key, strings.TrimSuffix(file, filepath.Ext(file))+".key")}, d, newCA)
		}, printCertificate),
	}
	f := cmd.Flags()
	f.StringVar(&dir, "dir", "", "directory of the CA (default: the directory of FILE, or ../ca from there)")
	f.StringVar(&key, "key", "", "file for the new key (default: FILE with the extension .key)")
	f.StringVar(&valid, "valid", "365d", "validity period, capped at the CA's expiry")
	f.BoolVar(&newCA, "new-ca", false, "renew a certificate that another CA has signed")
	return cmd
}

func printCertificate(w io.Writer, m certs.Issued) {
	fmt.Fprintf(w, "certificate  %s  expires %s\nkey          %s  keep it secret\n", m.Cert, m.Expires.Local().Format(time.DateOnly), m.Key)
	fmt.Fprintf(w, "serial       %s\n", m.Serial)
	if m.Replaces != "" {
		fmt.Fprintf(w, "replaces     %s  which is not revoked by this\n", m.Replaces)
	}
}
