package httpapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// bodyOptions configures the decoder of request bodies. Values have the same JSON form as with encoding/json, which the admin client
// uses. However, unknown or repeated names, names in the wrong case and invalid UTF-8 are errors, and each error has a location.
var bodyOptions = jsonv2.JoinOptions(
	json.DefaultOptionsV1(),
	json.ReportErrorsWithLegacySemantics(false),
	jsonv2.RejectUnknownMembers(true),
	jsonv2.MatchCaseInsensitiveNames(false),
	jsontext.AllowDuplicateNames(false),
	jsontext.AllowInvalidUTF8(false),
	jsonv2.WithUnmarshalers(jsonv2.UnmarshalFunc(decodeLimits)),
)

func readBody(ctx context.Context, limit int64) ([]byte, error) {
	body, err := io.ReadAll(http.MaxBytesReader(nil, ctx.Value(requestKey{}).(*http.Request).Body, limit))
	if _, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return nil, admin.Errorf(admin.ErrInvalid, "the request body is larger than %s", config.FormatSize(limit))
	} else if err != nil {
		return nil, admin.Errorf(admin.ErrInvalid, "read the request body: %v", err)
	}
	return body, nil
}

// decodeBody decodes an optional JSON body into req. fields lists the top-level JSON names of req, for error messages. limit is
// in bytes.
func decodeBody(ctx context.Context, req any, fields []string, limit int64) error {
	isAdministrator := callerOf(ctx).permissions.Level >= auth.Administrator
	if !isAdministrator {
		limit = min(limit, maxUserBody)
	}
	body, err := readBody(ctx, limit)
	if err != nil {
		return err
	}
	if items := model.CountJSONItems(body); !isAdministrator && items > maxUserBodyItems {
		return admin.Errorf(admin.ErrInvalid, "the request body has %d JSON items; more than %d require the role %s",
			items, maxUserBodyItems, auth.Administrator)
	}
	if len(bytes.TrimSpace(body)) == 0 {
		return nil
	}
	if err := jsonv2.Unmarshal(body, req, bodyOptions); err != nil {
		// The description can repeat a name or a value of any length, and goes to the audit log too.
		return admin.Errorf(admin.ErrInvalid, "request body: %.1000s", describeJSONError(err, body, fields))
	}
	return nil
}

// decodeLimits decodes limits at any depth of a request body, and rejects a misspelled limit. model.Limits itself ignores unknown
// keys, so that a client can read the responses of a newer node.
func decodeLimits(data []byte, limits *model.Limits) error {
	var members map[string]json.RawMessage
	_ = json.Unmarshal(data, &members) // If data is not an object, UnmarshalJSON reports that below.
	names := []string{"overflow"}
	for _, f := range model.LimitFields() {
		names = append(names, f.JSONName())
	}
	for name := range members {
		if !slices.Contains(names, name) {
			return fmt.Errorf("unknown field %q; %s", name, accepted(names))
		}
	}
	return limits.UnmarshalJSON(data)
}

// describeJSONError says where in body the decoder has found a mistake, and what the mistake is. The decoder's own text is not
// used, because it names Go types. fields lists the top-level names that the operation accepts.
func describeJSONError(err error, body []byte, fields []string) string {
	if e, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		return describeSyntaxError(e, body)
	}
	e, ok := errors.AsType[*jsonv2.SemanticError](err)
	if !ok {
		return err.Error()
	}
	path := jsonPath(e.JSONPointer)
	switch {
	case errors.Is(e.Err, jsonv2.ErrUnknownName):
		name, object := withoutValue(e.JSONPointer.LastToken()), e.JSONPointer.Parent()
		if object == "" {
			return fmt.Sprintf("unknown field %q; %s", name, accepted(fields))
		}
		return fmt.Sprintf("%s: unknown field %q; check its spelling", jsonPath(object), name)
	case e.Err == nil:
		// The value has the wrong type, such as a number where the field is a string.
		return fmt.Sprintf("%s cannot be a JSON %s", path, jsonTypeName(e.JSONKind))
	case len(e.JSONValue) > 0:
		// The value has the right type, but does not fit the field, such as a fraction where the field is an integer.
		return fmt.Sprintf("%s cannot be %s: %v", path, e.JSONValue, e.Err)
	default:
		return fmt.Sprintf("%s: %v", path, e.Err)
	}
}

// describeSyntaxError gives the position of a syntax error, with the column in bytes. It omits the decoder's own text, which quotes
// the input, because the input may be a password with an unescaped backslash.
func describeSyntaxError(e *jsontext.SyntacticError, body []byte) string {
	path := jsonPath(e.JSONPointer)
	switch {
	case errors.Is(e.Err, jsontext.ErrDuplicateName):
		return path + " appears more than once"
	case errors.Is(e.Err, io.ErrUnexpectedEOF):
		return "the text ends too early, in " + path
	}
	before := body[:min(e.ByteOffset, int64(len(body)))]
	line := 1 + bytes.Count(before, []byte("\n"))
	column := len(before) - bytes.LastIndexByte(before, '\n')
	return fmt.Sprintf("invalid JSON or UTF-8 at line %d, column %d, in %s", line, column, path)
}

// jsonPath formats a location in a request body as jq does, without the leading dot. For example, the pointer /manifest/queues/1
// becomes manifest.queues[1].
func jsonPath(pointer jsontext.Pointer) string {
	var path strings.Builder
	for token := range pointer.Tokens() {
		if _, err := strconv.Atoi(token); err == nil {
			path.WriteString("[" + token + "]")
		} else {
			path.WriteString("." + withoutValue(token))
		}
	}
	return cmp.Or(strings.TrimPrefix(path.String(), "."), "the top level")
}

// withoutValue returns a name from a request body for use in an error, which also goes to the audit log. If quotation marks are
// missing, a secret value can become part of a name. For example, the name "password:hunter2" is shown as "password:...".
func withoutValue(name string) string {
	if separator := strings.IndexAny(name, ":= "); separator >= 0 {
		return name[:separator+1] + "..."
	}
	return name
}

func jsonTypeName(kind jsontext.Kind) string {
	switch kind {
	case jsontext.KindBeginObject:
		return "object"
	case jsontext.KindBeginArray:
		return "array"
	case jsontext.KindTrue, jsontext.KindFalse:
		return "boolean"
	default:
		return kind.String()
	}
}
