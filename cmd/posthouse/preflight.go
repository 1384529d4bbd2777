package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// newPreflight returns the command that the Helm chart runs before an upgrade or a rollback, with the new image and the new
// configuration. It asks the nodes instead of Kubernetes, which does not know the members and learns of failures late.
// It uses their metrics listeners, because the chart's copy of the administrator's password may be out of date.
func newPreflight() *cobra.Command {
	cmd := &cobra.Command{
		Use:    "preflight",
		Short:  "Check that a StatefulSet can safely change to the configuration in the environment",
		Hidden: true,
		Args:   cobra.NoArgs,
	}
	from := cmd.Flags().String("from", os.Getenv("INSTALLED_CHECKSUM"), "checksum of the installed pod template, if any [$INSTALLED_CHECKSUM]")
	to := cmd.Flags().String("to", "", "checksum of the new pod template")
	rolling := cmd.Flags().Bool("rolling", true, "a changed template starts a rolling update")
	wait := cmd.Flags().Duration("wait", 0, "how long to wait until the change is safe")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, err := config.Load(os.Getenv("POSTHOUSE_CONFIG"), os.Environ(), nil)
		if err != nil {
			return err
		}
		if *from == "" {
			// Argo CD also runs the hook before the first install, when neither the nodes nor their Secrets exist.
			return nil
		}
		podsChange := *from != *to
		if podsChange {
			// Otherwise the files may be missing on purpose: an upgrade renews a certificate whose Secret was deleted.
			if _, err := node.Check(cfg); err != nil {
				return err
			}
		}
		deadline := time.Now().Add(*wait)
		for cmd.Context().Err() == nil {
			err := checkRollout(cmd, cfg, podsChange && *rolling)
			if err == nil || time.Now().After(deadline) {
				return errors.Join(err, cmd.Context().Err())
			}
			time.Sleep(time.Second)
		}
		return cmd.Context().Err()
	}
	return cmd
}

// checkRollout returns an error if changing to cfg would delete the pod of a member, or restart one while another is down.
func checkRollout(cmd *cobra.Command, cfg *config.Config, restartsPods bool) error {
	_, port, _ := net.SplitHostPort(cfg.Metrics.Listen) // config.Load has validated the addresses
	var readyAddress string
	var notReady error
	for _, pod := range cfg.Cluster.Nodes {
		host, _, _ := net.SplitHostPort(pod.Raft)
		address := net.JoinHostPort(host, port)
		ctx, cancel := context.WithTimeout(cmd.Context(), probeTimeout)
		err := probe(ctx, address, "metrics.listen", admin.PathReady, io.Discard)
		cancel()
		switch {
		case err != nil:
			notReady = fmt.Errorf("%s is not ready (%w)", pod.Name, err)
		case restartsPods && notReady != nil:
			// A rolling update goes from the last pod to the first. Before Kubernetes 1.37 it waits only for the pods that it
			// has passed. So the last pods may be down, which lets an upgrade repair a failed one.
			return fmt.Errorf("the rolling update would stop %s while %w; repair that pod first, or set updateStrategy=OnDelete "+
				"and delete only that pod", pod.Name, notReady)
		default:
			readyAddress = address
		}
	}
	if readyAddress == "" {
		// There is no service to protect, and this upgrade may be the repair or the end of a maintenance.
		cmd.PrintErrf("warning: no pod is ready, so only the configuration was checked: %v\n", notReady)
		return nil
	}
	return checkMembersStay(cmd.Context(), readyAddress, cfg.Cluster.Names())
}

var memberMetric = regexp.MustCompile(`(?m)^posthouse_cluster_member_info\{.*\bmember="([^"]+)"`)

// checkMembersStay returns an error if the node with the metrics listener at address knows a member that is not among pods.
func checkMembersStay(ctx context.Context, address string, pods []string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var metrics strings.Builder
	if err := probe(ctx, address, "metrics.listen", admin.PathMetrics, &metrics); err != nil {
		return fmt.Errorf("read the member list: %w", err)
	}
	var stopped []string
	for _, match := range memberMetric.FindAllStringSubmatch(metrics.String(), -1) {
		if member := match[1]; !slices.Contains(pods, member) {
			stopped = append(stopped, member)
		}
	}
	if len(stopped) > 0 {
		return fmt.Errorf("replicas is %d, which would stop members of the cluster; first run: posthouse cluster remove %s",
			len(pods), strings.Join(stopped, " "))
	}
	return nil
}
