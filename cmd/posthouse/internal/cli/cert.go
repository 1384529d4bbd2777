package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/certs"
	"github.com/posthouse/posthouse/waypoint/model"
)

func newCert(c *common) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cert",
		Short: "Make certificates for a cluster whose operator has no authority of his own",
		Long: `Make certificates: an authority once, one for each node, and one for each user who logs in without a password. They are PEM files
like any others; a cluster with an authority of its own needs none of this, only that a node's certificate has the node's
name among its DNS names. A node reads a certificate again when its file changes.`,
		Example: `  posthouse cert init --dir certs --cluster orders
  posthouse cert issue --dir certs --node a --host 10.0.0.1 --host a.example.com
  posthouse cert issue --dir certs --user billing
  posthouse serve --node a --cluster.tls.cert certs/a.crt --cluster.tls.key certs/a.key --cluster.tls.ca certs/ca.crt ...`,
		RunE: OnlyHelp,
	}
	cmd.AddCommand(newCertInit(c), newCertIssue(c))
	return cmd
}

func newCertInit(c *common) *cobra.Command {
	var dir, cluster, valid string
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Make the cluster's authority: ca.crt and ca.key",
		Long: `Make the cluster's authority: ca.crt, which every node and client may have, and ca.key, which signs and should be on no node.
An authority that is there is left as it is.`,
		Example: "  posthouse cert init --dir certs --cluster orders",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			d, err := validity(valid)
			if err != nil {
				return err
			}
			made, err := certs.InitAuthority(dir, cluster, d)
			if err != nil {
				return err
			}
			return c.printMade(cmd.OutOrStdout(), made)
		},
	}
	cmd.Flags().StringVar(&dir, "dir", "certs", "directory of the authority and of what it issues")
	cmd.Flags().StringVar(&cluster, "cluster", "posthouse", "name of the cluster, for people who read the certificate")
	cmd.Flags().StringVar(&valid, "valid", "3650d", "how long")
	return cmd
}

func newCertIssue(c *common) *cobra.Command {
	var dir, valid string
	var r certs.Request
	cmd := &cobra.Command{
		Use:   "issue",
		Short: "Issue a certificate for a node or a user",
		Example: `  posthouse cert issue --dir certs --node a --host 10.0.0.1 --host a.example.com
  posthouse cert issue --dir certs --user billing --valid 90d
  posthouse cert issue --dir certs --node a --host 10.0.0.1 --force        a new one in its place; the node reads it by itself`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if (r.Node == "") == (r.User == "") {
				return usage("a certificate is for a node or for a user: give --node or --user")
			}
			if r.Valid, err = validity(valid); err != nil {
				return err
			}
			made, err := certs.Issue(dir, r)
			if err != nil {
				return err
			}
			return c.printMade(cmd.OutOrStdout(), made)
		},
	}
	f := cmd.Flags()
	f.StringVar(&dir, "dir", "certs", "directory of the authority, and where the certificate goes")
	f.StringVar(&r.Node, "node", "", "name of the node, as in its configuration")
	f.StringArrayVar(&r.Hosts, "host", nil, "name or address by which clients reach the node, any number of times")
	f.StringVar(&r.User, "user", "", "name of the user")
	f.StringVar(&valid, "valid", "365d", "how long; not beyond the authority's own end")
	f.BoolVar(&r.Overwrite, "force", false, "put it in the place of one that is there")
	return cmd
}

func validity(s string) (time.Duration, error) {
	d, err := model.ParseDuration(s)
	if err != nil {
		return 0, usage("--valid: %w", err)
	}
	if d <= 0 {
		return 0, usage("--valid: %q is no time; write e.g. 365d", s)
	}
	return d, nil
}

func (c *common) printMade(w io.Writer, m certs.Made) error {
	if c.output == "json" {
		return printJSON(w, map[string]any{"cert": m.Cert, "key": m.Key, "expires": m.Expires.UTC()})
	}
	_, err := fmt.Fprintf(w, "certificate  %s  until %s\nkey          %s  keep it secret\n", m.Cert, m.Expires.Format(time.DateOnly), m.Key)
	return err
}
