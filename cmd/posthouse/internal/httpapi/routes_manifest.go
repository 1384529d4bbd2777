package httpapi

import (
	"context"
	"reflect"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func addManifestRoutes(api *server, a *waypoint.Admin) {
	schemas := api.OpenAPI().Components.Schemas
	// Document a policy as a plain JSON object, because huma (the OpenAPI library) cannot derive the policy's custom JSON form
	// from the Go type.
	schemas.RegisterTypeAlias(reflect.TypeFor[admin.PolicyDocument](), reflect.TypeFor[map[string]any]())
	// Make these two types share one schema. They have the same JSON body, and their schema names would otherwise collide.
	schemas.RegisterTypeAlias(reflect.TypeFor[admin.CreateSubscriptionRequest](), reflect.TypeFor[createSubscriptionRequest]())

	route(api, "GET "+admin.PathManifest, auth.Administrator, operation{
		id: "get-manifest", summary: "Get everything that operators have configured, without secrets", errors: []int{503},
	}, withoutRequest(a.Manifest))

	route(api, "POST "+admin.PathManifest, auth.Administrator, operation{
		id: "apply-manifest", summary: "Change the cluster to match a manifest", errors: []int{404, 409, 429, 503}, maxBody: maxManifestBody,
		description: "The body has up to 8 MiB. The whole manifest is validated before anything changes, and repeating the " +
			"request is safe. Check `error` in the response: it reports an invalid manifest, and a failure after the first " +
			"change. Use `dry-run` to see which messages would be dropped. A monitor may make a dry run of a manifest " +
			"that has only the policy, in a body of up to 256 KiB and 5,000 JSON items.",
		openToMonitors: true,
	}, func(ctx context.Context, req admin.ApplyRequest) (admin.ApplyResult, error) {
		caller := callerOf(ctx)
		isAdministrator := caller.permissions.Level >= auth.Administrator
		previewsPolicy := req.DryRun && req.Manifest.HasOnlyPolicy()
		if !isAdministrator && !previewsPolicy {
			return admin.ApplyResult{}, errRequires(caller.actor.User, auth.Administrator)
		}
		result, err := a.Apply(ctx, caller.permissions, req)
		if !isAdministrator {
			result.Effect.UnknownUsers = nil // only an administrator may learn which users exist
		}
		// The request's audit record omits the manifest, which contains secrets. Record each change instead.
		for _, c := range result.Changes {
			if !req.DryRun && c.Action != admin.ActionUnchanged {
				api.guard.Audit(caller.actor, "manifest change", "change", redactedJSON(c))
			}
		}
		return result, err
	})
}
