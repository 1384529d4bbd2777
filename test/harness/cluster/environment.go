package cluster

import "os"

// NoContexts is a value of POSTHOUSE_CONTEXTS under which the CLI has no contexts and cannot save any.
const NoContexts = "/proc/posthouse-test/contexts.yaml"

// init keeps the developer's contexts and login away from the processes that tests start. A test that needs contexts
// sets POSTHOUSE_CONTEXTS to a file of its own.
func init() {
	os.Setenv("POSTHOUSE_CONTEXTS", NoContexts)
	for _, name := range []string{"CONTEXT", "URL", "API", "TLS_CA", "TLS_CERT", "TLS_KEY", "USER", "PASSWORD", "TOKEN"} {
		os.Unsetenv("POSTHOUSE_" + name)
	}
}
