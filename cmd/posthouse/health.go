package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const probeTimeout = 3 * time.Second

func newHealth() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "health",
		Short: "Check that the local node is alive, or ready",
		Long: `Check that the node on this machine is alive (/healthz) or, with --ready, that it can serve clients (/readyz). A node counts
as alive even without a quorum. The command needs no login, so you can use it as a container's health check. A drained node
fails --ready, because it refuses clients. To wait for a drained node in a rolling restart, add --drained-ok.

Without --metrics, the command connects to the node's metrics.listen, or else to its admin.listen. It reads both settings
from the environment and from the file in $POSTHOUSE_CONFIG, and cannot see the flags that the node was started with.

Exits with 0 if the check succeeds, and with 1 if it fails.`,
		Example: "  posthouse health\n  posthouse health --ready --metrics 127.0.0.1:9672",
		Args:    cobra.NoArgs,
		// Replace the root command's hook, so that invalid settings for client commands cannot fail a health check.
		PersistentPreRun: func(*cobra.Command, []string) {},
	}
	ready := cmd.Flags().Bool("ready", false, "check that the node is ready, not only alive")
	drainedOK := cmd.Flags().Bool("drained-ok", false, "with --ready, accept a drained node that has caught up and votes")
	address := cmd.Flags().String("metrics", "", "`HOST:PORT` of the node's metrics listener")
	timeout := cmd.Flags().Duration("timeout", probeTimeout, "how long to wait for a response")
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		for _, name := range []string{"api", "url", "context"} {
			if cmd.Flags().Changed(name) {
				return exit.With(exit.Usage, fmt.Errorf("--%s does not apply to this command; pass --metrics HOST:PORT", name))
			}
		}
		source := "--metrics"
		if *address == "" {
			if *address, source, err = healthListener(os.Getenv("POSTHOUSE_CONFIG"), os.Environ()); err != nil {
				return fmt.Errorf("%w; check $POSTHOUSE_CONFIG, or pass --metrics HOST:PORT", err)
			}
		}
		host, port, err := net.SplitHostPort(*address)
		if err != nil {
			return fmt.Errorf("%s: %q is not HOST:PORT, such as 127.0.0.1:9672", source, *address)
		}
		if config.IsWildcard(host) {
			host = "127.0.0.1" // a Go listener on [::] accepts IPv4 too
		}
		path, status := admin.PathHealth, "ok"
		if *ready {
			path, status = admin.PathReady, "ready"
			if *drainedOK {
				path += "?drained=ok"
			}
		} else if *drainedOK {
			return exit.With(exit.Usage, errors.New("--drained-ok requires --ready"))
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), *timeout)
		defer cancel()
		if err := probe(ctx, net.JoinHostPort(host, port), source, path, io.Discard); err != nil {
			return err
		}
		if cmd.Flag("output").Value.String() == "json" {
			return json.NewEncoder(cmd.OutOrStdout()).Encode(admin.Health{Status: status})
		}
		_, err = fmt.Fprintln(cmd.OutOrStdout(), status)
		return err
	}
	return cmd
}

// healthListener returns the address on which a node serves its health checks, and the key of the setting that holds the address.
func healthListener(file string, environ []string) (address, key string, err error) {
	for _, key = range []string{"metrics.listen", "admin.listen"} {
		if address, err = config.Lookup(file, environ, key); address != "" || err != nil {
			break
		}
	}
	return address, key, err
}

// probe requests path from address, and copies the response to body. If the status is not 200, probe returns the reason as an
// error. source names the flag or setting that address came from, for error messages.
func probe(ctx context.Context, address, source, path string, body io.Writer) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+path, nil)
	if err != nil {
		return fmt.Errorf("%s: %w", source, err)
	}
	// Unlike the default transport, this transport ignores $HTTP_PROXY.
	response, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Do(request)
	if err != nil {
		if wrapped, ok := errors.AsType[*url.Error](err); ok {
			err = wrapped.Err
		}
		return fmt.Errorf("no response from %s (%s): %w; is the node running, and listening there?", address, source, err)
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK {
		_, err := io.Copy(body, response.Body)
		return err
	}
	var failure admin.Error
	_ = json.NewDecoder(io.LimitReader(response.Body, 64<<10)).Decode(&failure) // a body that is not an admin.Error leaves failure empty
	if failure.Condition == admin.ConditionNotReady {
		return errors.New(failure.Message)
	}
	return fmt.Errorf("%s (%s) responded with %s; this command uses neither TLS nor a login, so set metrics.listen on the "+
		"node and pass that address as --metrics", address, source, response.Status)
}
