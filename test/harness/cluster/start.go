package cluster

import (
	"os/exec"
	"runtime"
)

var starts = make(chan func(), 1)

func init() {
	go func() {
		// Pdeathsig kills a child when the thread that started it exits, so one permanent thread starts all children.
		runtime.LockOSThread()
		for start := range starts {
			start()
		}
	}()
}

func startLocked(cmd *exec.Cmd) error {
	result := make(chan error)
	starts <- func() { result <- cmd.Start() }
	return <-result
}
