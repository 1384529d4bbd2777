package httpapi

import (
	_ "embed"
	"net/http"
	"reflect"
	"strconv"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// overview is the introduction of the OpenAPI document.
//
//go:embed overview.md
var overview string

var errorDescriptions = map[int]string{
	http.StatusBadRequest:         "A parameter or the body is invalid, or a limit exceeds the policy's cap.",
	http.StatusUnauthorized:       "The credentials are missing or wrong.",
	http.StatusForbidden:          "The user lacks a role or permission, or a web page may have sent the request.",
	http.StatusNotFound:           "The object that the request names does not exist.",
	http.StatusConflict:           "The request conflicts with the current state.",
	http.StatusTooManyRequests:    "The cluster accepts no more subscriptions or users, or the node no more traces or backups.",
	http.StatusServiceUnavailable: "A leader or node is unavailable, and the request may have taken effect. Try again.",
}

func newDocument() *huma.OpenAPI {
	humaError := reflect.Indirect(reflect.ValueOf(huma.NewError(0, ""))).Type()
	name := func(t reflect.Type, hint string) string {
		if t == reflect.TypeFor[apiError]() {
			return "Error"
		}
		if t == humaError {
			// Use a fixed name for huma's error type. An application that embeds a node can replace that type, and the
			// replacement's name could collide with a Posthouse type.
			return "HumaError"
		}
		return huma.DefaultSchemaNamer(t, hint)
	}
	return &huma.OpenAPI{
		OpenAPI:  "3.1.0",
		Info:     &huma.Info{Title: "Posthouse admin API", Version: "v1", Description: overview},
		Security: []map[string][]string{{"password": {}}, {"token": {}}},
		Components: &huma.Components{
			Schemas: huma.NewMapRegistry("#/components/schemas/", name),
			SecuritySchemes: map[string]*huma.SecurityScheme{
				"password": {Type: "http", Scheme: "basic"},
				"token": {Type: "http", Scheme: "bearer",
					Description: "An API token, or an issuer's JWT. If that matches several users, name one in the header Posthouse-User."},
			},
		},
	}
}

// finishDocument adds the schemas that huma cannot derive from the operations. It also makes the response schemas allow unknown
// fields, so that later versions can add fields.
func finishDocument(doc *huma.OpenAPI) {
	schemas := doc.Components.Schemas
	// No operation returns an event, and huma omits a schema that nothing refers to. This extension supplies the reference.
	event := schemas.Schema(reflect.TypeFor[admin.Event](), true, "")
	doc.Extensions = map[string]any{"x-events": map[string]*huma.Schema{admin.EventsAddress: event}}
	schemas.Map()["Limits"] = limitsSchema()
	// Remove the error types that huma registers, because no operation returns these types.
	delete(schemas.Map(), "HumaError")
	delete(schemas.Map(), "ErrorDetail")
	for name, s := range schemas.Map() {
		if !strings.HasSuffix(name, "Request") {
			s.AdditionalProperties = nil
		}
	}
}

func limitsSchema() *huma.Schema {
	overflow := &huma.Schema{Type: huma.TypeString, Description: "What happens when the backlog reaches a limit."}
	for _, name := range model.OverflowNames() {
		overflow.Enum = append(overflow.Enum, name)
	}
	properties := map[string]*huma.Schema{"overflow": overflow}
	for _, f := range model.LimitFields() {
		s := &huma.Schema{Type: huma.TypeInteger, Format: "int64", Description: "Limit: " + f.Usage + ". In a request, -1 turns it off."}
		if f.HasOff {
			s.Description = "Limit: " + f.Usage + ". 1 keeps nothing."
		}
		if f.Unit == model.Millis {
			s = &huma.Schema{Type: huma.TypeString,
				Description: "Limit: " + f.Usage + `, such as "36h". In a request, "` + f.Keyword() + `" turns it off.`}
		}
		if f.Unit == model.Switch {
			s = &huma.Schema{Type: huma.TypeBoolean, Description: "Whether to " + f.Usage + "."}
		}
		properties[f.JSONName()] = s
	}
	description := "A subscription's limits. A request leaves omitted limits unchanged; a response omits those that are off."
	return &huma.Schema{Type: huma.TypeObject, Description: description, Properties: properties}
}

// documentOperation adds the required role, the request body and the responses to a registered operation.
func documentOperation(api huma.API, o *huma.Operation, level auth.Level, op operation) {
	o.Extensions = map[string]any{"x-role": level.String()}
	if op.request != nil {
		o.RequestBody = &huma.RequestBody{Content: op.request, Required: o.Method != http.MethodPost || !strings.Contains(o.Path, "{")}
	}
	if op.response != nil {
		o.Responses["200"].Content = op.response
	}
	delete(o.Responses, "default")
	statuses := op.errors
	if strings.HasPrefix(o.Path, "/v1/") {
		statuses = append([]int{http.StatusBadRequest, http.StatusUnauthorized, http.StatusForbidden}, statuses...)
		o.Tags = []string{strings.Split(o.Path, "/")[2]}
	}
	for _, status := range statuses {
		o.Responses[strconv.Itoa(status)] = &huma.Response{Description: errorDescriptions[status],
			Content: jsonContent(schemaOf[apiError](api))}
	}
}

func schemaOf[T any](api huma.API) *huma.Schema {
	return api.OpenAPI().Components.Schemas.Schema(reflect.TypeFor[T](), true, "")
}

func jsonContent(s *huma.Schema) map[string]*huma.MediaType {
	return map[string]*huma.MediaType{"application/json": {Schema: s}}
}

// policySchema describes the JSON form of admin.PolicyDocument, using the lists of policy fields in package model.
func policySchema(api huma.API) *huma.Schema {
	object := func(description string, properties map[string]*huma.Schema) *huma.Schema {
		return &huma.Schema{Type: huma.TypeObject, Description: description, Properties: properties}
	}
	ref := func(name, description string) *huma.Schema {
		return &huma.Schema{Ref: "#/components/schemas/" + name, Description: description}
	}
	rule, user := map[string]*huma.Schema{}, map[string]*huma.Schema{"name": {Type: huma.TypeString, Description: "User name."}}
	for _, f := range model.Fields() {
		rule[f.Name] = &huma.Schema{}
		if f.Values != nil {
			rule[f.Name].Description = "One of " + strings.Join(f.Values, ", ") + "."
		}
	}
	for _, f := range model.LimitFields() {
		if f.HasCap() {
			rule[f.Name].Description = "Cap on this limit: " + f.Usage + "."
		}
		rule["default-"+f.Name].Description = "Default of this limit: " + f.Usage + "."
	}
	for _, f := range model.UserFields() {
		user[f.Name] = &huma.Schema{Description: "Cap: " + f.Usage + "."}
	}
	schemas := api.OpenAPI().Components.Schemas.Map()
	schemas["PolicyRule"] = object("Settings for the addresses that match a pattern, written as in a manifest.", rule)
	schemas["PolicyUser"] = object("Caps on all subscriptions of a user together.", user)
	schemas["Policy"] = object("The cluster's policy, with the same keys as a manifest.", map[string]*huma.Schema{
		"version":      {Type: huma.TypeString, Description: "The version in force. In a request, the version to replace."},
		"default":      ref("PolicyRule", "Settings for all addresses."),
		"policies":     {Type: huma.TypeArray, Items: ref("PolicyRule", ""), Description: "The most specific matching rule applies."},
		"default-user": ref("PolicyUser", "Caps for users without an entry."),
		"users":        {Type: huma.TypeArray, Items: ref("PolicyUser", ""), Description: "Caps for individual users."},
	})
	return ref("Policy", "")
}
