package httpapi

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// apiError adapts admin.Error to the error interface of huma, the library that parses and routes the API's requests.
type apiError admin.Error

func (e *apiError) Error() string  { return e.Message }
func (e *apiError) GetStatus() int { return (*admin.Error)(e).StatusCode() }

func toAPIError(err error) *apiError {
	if e, ok := errors.AsType[*admin.Error](err); ok {
		return (*apiError)(e)
	}
	return &apiError{Condition: admin.ErrUnavailable.Condition, Message: err.Error()}
}

func writeError(w http.ResponseWriter, err error) {
	e := toAPIError(err)
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(e.GetStatus())
	_ = json.NewEncoder(w).Encode(e) // fails only if the client has gone
}

// init wraps the function through which huma creates its errors. The wrapper turns an invalid parameter into status 400
// with an admin.Error, instead of 422 with an RFC 9457 problem.
func init() {
	original := huma.NewErrorWithContext
	huma.NewErrorWithContext = func(ctx huma.Context, status int, message string, errs ...error) huma.StatusError {
		if ctx == nil || ctx.Context().Value(requestKey{}) == nil {
			// Leave the error unchanged, because the request is not for the admin API. The wrapper is global, and an application
			// that imports posthousetest may have a huma API of its own.
			return original(ctx, status, message, errs...)
		}
		var problems []string
		for _, err := range errs {
			problems = append(problems, describeProblem(ctx.Operation(), err))
		}
		return &apiError{Condition: admin.ErrInvalid.Condition, Message: cmp.Or(strings.Join(problems, "; "), message)}
	}
}

// describeProblem describes an invalid parameter, and quotes the parameter's documentation.
func describeProblem(op *huma.Operation, err error) string {
	if detail, ok := errors.AsType[*huma.ErrorDetail](err); ok {
		for _, p := range op.Parameters {
			if detail.Location != p.In+"."+p.Name {
				continue
			}
			if detail.Value == "" {
				return fmt.Sprintf("%s is required (%s)", p.Name, p.Description)
			}
			return fmt.Sprintf("%s: got %q: %s (%s)", p.Name, fmt.Sprint(detail.Value), detail.Message, p.Description)
		}
	}
	return err.Error()
}
