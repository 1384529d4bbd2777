// Package config reads and validates a node's configuration.
//
// One table (settings.go) declares every setting. A setting's key, such as amqp.listen, is the path in the YAML file. The key
// also gives the names of the flag (--amqp.listen) and of the environment variable (POSTHOUSE_AMQP_LISTEN). Flags override the
// environment, which overrides the file.
//
// An error names the source of the bad value (file, line and column; variable; or flag) and suggests a fix.
package config
