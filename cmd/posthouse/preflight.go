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
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/node"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// newPreflight returns the command that the Helm chart runs as a hook before an upgrade or a rollback, with the new image and the
// new configuration. The command fails if the change would delete a member's pod, or restart a pod while another pod is down.
//
// The command asks the nodes instead of Kubernetes, because Kubernetes does not know the members and learns of failures late. The
// requests go to the metrics listeners, which need no login, because the chart's copy of the administrator's password may be out
// of date.
func newPreflight() *cobra.Command {
	cmd := &cobra.Command{
		Use:    "preflight",
		Short:  "Check that a StatefulSet can safely change to the configuration in the environment",
		Hidden: true,
		Args:   cobra.NoArgs,
	}
	from := cmd.Flags().String("from", os.Getenv("INSTALLED_CHECKSUM"), "checksum of the installed pod template, if any [$INSTALLED_CHECKSUM]")
	replicas := cmd.Flags().String("from-replicas", os.Getenv("INSTALLED_REPLICAS"), "installed number of pods [$INSTALLED_REPLICAS]")
	to := cmd.Flags().String("to", "", "checksum of the new pod template")
	rolling := cmd.Flags().Bool("rolling", true, "a changed template starts a rolling update")
	wait := cmd.Flags().Duration("wait", 0, "how long to wait until the change is safe")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, err := config.Load(os.Getenv("POSTHOUSE_CONFIG"), os.Environ(), nil)
		if err != nil {
			return err
		}
		if *from == "" {
			// Nothing is installed yet, so there is nothing to check. Argo CD runs the hook before the first install too, when
			// neither the nodes nor their Secrets exist.
			return nil
		}
		podsChange := *from != *to
		if podsChange {
			// Check the files that the configuration names, such as certificates, only if the pods change. In an upgrade that
			// leaves the pods alone, a file may be missing on purpose: the operator deletes a certificate's Secret to make the
			// upgrade renew the certificate.
			if _, err := node.Check(cfg); err != nil {
				return fmt.Errorf("%w; if this upgrade creates that file, %s", err, skipPreflight)
			}
		}
		installed, err := strconv.Atoi(*replicas)
		if err != nil {
			return fmt.Errorf("the installed number of pods is %q, which is not a number; %s", *replicas, skipPreflight)
		}
		if installed == 0 {
			// All nodes have been stopped for maintenance, so waiting for a node would only prolong the outage.
			return nil
		}
		// Every failure is retried, because DNS or the network policy may not work yet in a new pod.
		deadline := time.Now().Add(*wait)
		for {
			err = checkRollout(cmd, cfg, podsChange && *rolling)
			if cmd.Context().Err() != nil {
				return cmd.Context().Err()
			}
			if err == nil || time.Now().After(deadline) {
				break
			}
			time.Sleep(time.Second)
		}
		if !errors.Is(err, errNoReadyPod) {
			return err
		}
		if remaining := len(cfg.Cluster.Nodes); remaining < installed {
			// None of the remaining pods is ready, but the pods that the change would delete may still form a quorum. So refuse
			// the change.
			return fmt.Errorf("replicas falls from %d to %d, but the members cannot be read: %w; repair the remaining pods first, or %s",
				installed, remaining, err, skipPreflight)
		}
		// No pod is ready, so the cluster seems to be down. Allow the upgrade, because it may be the repair.
		cmd.PrintErrf("warning: only the configuration was checked: %v\n", err)
		return nil
	}
	return cmd
}

const skipPreflight = "skip the check with Helm's --no-hooks or the value preflight=false"

var errNoReadyPod = errors.New("no pod of the new configuration is ready and reachable")

// checkRollout returns an error if changing to cfg would delete the pod of a member, or restart a pod while another pod is down.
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
			// This pod is ready, but an earlier pod in the list is down. A rolling update goes from the last pod to the first,
			// and before Kubernetes 1.37 it waits only for the pods that it has already replaced. So the update would stop this
			// pod, and two pods would be down.
			//
			// Pods that are down at the end of the list do not reach this case. They are replaced first, so an upgrade can repair
			// them.
			return fmt.Errorf("the rolling update would stop %s while %w; repair that pod first, or update only that pod with "+
				"`helm upgrade --set updateStrategy=OnDelete`; for a rollback, see \"Roll back\" in the Kubernetes guide", pod.Name, notReady)
		default:
			readyAddress = address
		}
	}
	if readyAddress == "" {
		return fmt.Errorf("%w: %w", errNoReadyPod, notReady)
	}
	return checkMembersStay(cmd.Context(), readyAddress, cfg.Cluster.Names())
}

var memberMetric = regexp.MustCompile(`(?m)^posthouse_cluster_member_info\{.*\bmember="([^"]+)"`)

// checkMembersStay returns an error if the cluster has a member that is not among pods. It reads the member list from the metrics
// listener at address.
func checkMembersStay(ctx context.Context, address string, pods []string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var metrics strings.Builder
	if err := probe(ctx, address, "metrics.listen", admin.PathMetrics, &metrics); err != nil {
		return fmt.Errorf("read the member list: %w", err)
	}
	matches := memberMetric.FindAllStringSubmatch(metrics.String(), -1)
	if len(matches) == 0 {
		return fmt.Errorf("the metrics of %s list no members; try again, or %s", address, skipPreflight)
	}
	var stopped []string
	for _, match := range matches {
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
