package cluster

// The binary's documented exit codes, besides 0.
const (
	ExitFailed = 1 // the command failed
	ExitUsage  = 2 // the command line is invalid
	ExitUnsent = 3 // pub: some messages were not accepted
	ExitFatal  = 4 // serve: the disk has failed or its data is corrupt

	ExitNewer  = 65 // serve: the data or the cluster needs a newer version
	ExitConfig = 78 // serve: a restart cannot help, for example because the node was removed
)
