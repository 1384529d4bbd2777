package demo

import "syscall"

// processAttributes shields the children from the terminal's Ctrl-C. Unless keep is set, they die with this process,
// however it exits.
func processAttributes(keep bool) *syscall.SysProcAttr {
	if keep {
		return &syscall.SysProcAttr{Setsid: true}
	}
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
