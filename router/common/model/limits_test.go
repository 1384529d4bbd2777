package model

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestKeepDroppedCanBeOffButNeverUnlimited(t *testing.T) {
	for _, name := range []string{"keep-dropped", "keep-dropped-bytes", "default-keep-dropped", "default-keep-dropped-bytes"} {
		var p Policy
		field := LookupField(name)
		for _, text := range []string{"none", "0"} {
			if err := field.Set(&p.Default, text); err == nil || !strings.Contains(err.Error(), "use off") {
				t.Errorf("%s %s: got %v, want a refusal that suggests off", name, text, err)
			}
		}
		if err := field.Set(&p.Default, "off"); err != nil || field.Get(&p.Default) != "off" {
			t.Errorf("%s off: got %q, %v", name, field.Get(&p.Default), err)
		}
		effective, _ := p.Resolve("orders", Limits{})
		encoded, _ := json.Marshal(effective)
		var decoded Limits
		if err := json.Unmarshal(encoded, &decoded); err != nil || decoded != effective || decoded.KeepsDropped() {
			t.Errorf("%s off: %s is decoded as %+v, %v", name, encoded, decoded, err)
		}
	}
	for _, text := range []string{`{"keepDropped":"none"}`, `{"keepDropped":"0s"}`, `{"keepDroppedBytes":-1}`, `{"keepDroppedBytes":0}`} {
		if err := json.Unmarshal([]byte(text), new(Limits)); err == nil {
			t.Errorf("%s was accepted", text)
		}
	}
}
