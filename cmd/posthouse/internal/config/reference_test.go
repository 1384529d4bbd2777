package config

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

const referenceIntroduction = `# Configuration

This page lists all settings of a node. It is generated from the code.

You can give each setting as a key in the YAML configuration file, as a command-line flag, or as an environment variable. For
example, the setting "amqp.listen" is the key "listen" under "amqp" in the file, the flag "--amqp.listen", and the variable
"POSTHOUSE_AMQP_LISTEN". Flags override environment variables, and environment variables override the file. Write sizes like
"64KiB" or "1GiB", and durations like "30s" or "7d".

A node reads its configuration only at startup, so restart the node after you change a setting. To validate a configuration
file, run "posthouse config check FILE".
`

// TestConfigurationReference generates the configuration reference from the table of settings.
func TestConfigurationReference(t *testing.T) {
	var b strings.Builder
	b.WriteString(strings.ReplaceAll(referenceIntroduction, `"`, "`"))
	escape := strings.NewReplacer("|", `\|`, "*", `\*`).Replace
	group := ""
	for _, s := range Settings() {
		if s.Group != group {
			group = s.Group
			fmt.Fprintf(&b, "\n## %s\n\n| Key | Value | Default | Meaning |\n|---|---|---|---|\n", group)
		}
		meaning := strings.TrimSpace(strings.ToUpper(s.Usage[:1]) + s.Usage[1:] + ". " + s.Detail)
		fmt.Fprintf(&b, "| `%s` | %s | %s | %s |\n", s.Key, escape(s.Type), escape(s.Default), escape(meaning))
	}
	testenv.Golden(t, "deploy/docs/reference/configuration.md", b.String())
}
