package cluster

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"
)

// DriveDisk sends a command to the disk of a node that was built with the tag posthouse_faults. socket is the node's
// POSTHOUSE_TEST_FAULTS. See faultfs.Controller for the commands.
func DriveDisk(socket, command string) error {
	conn, err := net.DialTimeout("unix", socket, 5*time.Second)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err := conn.SetDeadline(time.Now().Add(10 * time.Second)); err != nil {
		return err
	}
	if _, err := fmt.Fprintln(conn, command); err != nil {
		return err
	}
	response, err := bufio.NewReader(conn).ReadString('\n')
	if err == nil && response != "ok\n" {
		err = errors.New(strings.TrimSpace(response))
	}
	return err
}
