package demo

import "syscall"

// processAttributes shields the child processes from the terminal's Ctrl-C. Unless keep is set, the kernel kills the children
// when this process exits for any reason.
func processAttributes(keep bool) *syscall.SysProcAttr {
	if keep {
		return &syscall.SysProcAttr{Setsid: true}
	}
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
