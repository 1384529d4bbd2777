package manifest

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"

	"github.com/goccy/go-yaml/ast"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// section describes one top-level key of a manifest file, such as "roles": the JSON Schema of its value, and how to read and
// write that value as YAML.
type section struct {
	name   string
	schema object
	read   func(r *reader, e *entry, value ast.Node)
	write  func(w *writer, m *admin.Manifest)
}

// versionKey is the top-level key for the policy's version. Unlike the other keys, it is not listed in admin.Manifest.Sections.
const versionKey = "version"

func versionSection() section {
	return section{
		name:   versionKey,
		schema: object{"type": "string", "description": "Change the policy only if this version is in force; see posthouse export --policy."},
		read: func(r *reader, e *entry, value ast.Node) {
			var err error
			if r.file.Manifest.Policy.Version, err = scalarText(value); err != nil {
				r.fail(e, r.positionOf(value), err)
			}
		},
		write: func(w *writer, m *admin.Manifest) {
			fmt.Fprintf(&w.text, "%s: %q\n", versionKey, m.Policy.Version)
		},
	}
}

// mapping describes a section that is one object.
func mapping[T any](name, doc string, fields []field[T], at func(*admin.Manifest) *T) section {
	schema := objectSchema(fields)
	schema["description"] = doc
	return section{
		name: name, schema: schema,
		read: func(r *reader, e *entry, value ast.Node) { readFields(r, e, value, fields, at(&r.file.Manifest)) },
		write: func(w *writer, m *admin.Manifest) {
			w.section(name, "{}", fieldLines(w, fields, at(m)))
		},
	}
}

// list describes a section whose entries correspond to one slice in admin.Manifest. kind is the word for an entry in error
// messages, such as "role".
func list[T any](name, kind, doc string, fields []field[T], at func(*admin.Manifest) *[]T) section {
	add := func(r *reader, v T, _ *entry) bool {
		entries := at(&r.file.Manifest)
		*entries = append(*entries, v)
		return true
	}
	return listOf(name, kind, doc, fields, add, func(m *admin.Manifest) []T { return *at(m) })
}

// listOf describes a section that is a list of entries. add stores one parsed entry in the manifest, and all returns the entries
// to write.
//
// add must report whether it has appended to the section's slice in the manifest. For example, a user entry without roles goes
// only into the policy, not into Manifest.Users, so add returns false. The result keeps File.entries parallel to that slice,
// which is necessary because the cluster identifies a faulty entry by its index (admin.Problem.Index).
func listOf[T any](name, kind, doc string, fields []field[T], add func(*reader, T, *entry) bool, all func(*admin.Manifest) []T) section {
	read := func(r *reader, whole *entry, value ast.Node) {
		if value.Type() == ast.NullType {
			return // an empty list
		}
		items, ok := value.(*ast.SequenceNode)
		if !ok {
			r.fail(whole, whole.position, errors.New("takes a list; begin each entry with a dash, or write [] for none"))
			return
		}
		first := map[[2]string]*entry{}
		for _, item := range items.Values {
			var v T
			e := r.newEntry(kind, item, fields[0].name)
			readFields(r, e, item, fields, &v)
			key := [2]string{e.name, ""}
			if s, ok := any(v).(subscription); ok {
				key[1] = s.Owner // two owners may use the same name
			}
			switch {
			case fields[0].write(new(writer), &v) == "":
				// The entry has no valid name, and readFields has already reported that.
			case first[key] != nil:
				r.fail(e, e.position, fmt.Errorf("is also on line %d; put all its fields in one entry", first[key].position.Line))
			default:
				first[key] = e
				if add(r, v, e) {
					r.file.entries[name] = append(r.file.entries[name], e)
				}
			}
		}
	}
	write := func(w *writer, m *admin.Manifest) {
		var lines []string
		for _, v := range all(m) {
			w.owner = kind + " " + fields[0].write(w, &v)
			indent := "- "
			for _, line := range fieldLines(w, fields, &v) {
				lines = append(lines, indent+line)
				indent = "  "
			}
		}
		w.section(name, "[]", lines)
	}
	return section{name, object{"type": "array", "description": doc, "items": objectSchema(fields)}, read, write}
}

// object is a JSON object in the schema.
type object = map[string]any

func objectSchema[T any](fields []field[T]) object {
	properties := object{}
	var required []string
	for _, f := range fields {
		property := maps.Clone(f.schema)
		if f.doc != "" {
			property["description"] = f.doc
		}
		properties[f.name] = property
		if f.required {
			required = append(required, f.name)
		}
	}
	schema := object{"type": "object", "additionalProperties": false, "properties": properties}
	if required != nil {
		schema["required"] = required
	}
	return schema
}

// Schema returns the JSON Schema (draft 7) of a manifest file, with a final newline.
func Schema() []byte {
	properties := object{}
	for _, s := range sections {
		properties[s.name] = s.schema
	}
	encoded, _ := json.MarshalIndent(object{ // cannot fail: all values are strings, numbers or booleans
		"$schema":              "http://json-schema.org/draft-07/schema#",
		"title":                "Posthouse manifest",
		"description":          "The file of posthouse apply. A section that is absent is left alone.",
		"type":                 "object",
		"additionalProperties": false,
		"properties":           properties,
	}, "", "  ")
	return append(encoded, '\n')
}
