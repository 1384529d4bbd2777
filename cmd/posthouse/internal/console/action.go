package console

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// action is an operation that a form submits. The form's field "action" names the operation.
type action struct {
	// preview, if set, reports what run would do. The user must then confirm.
	preview func(*request) (*confirmation, error)
	// run performs the action and describes its result.
	run func(*request) (notice string, err error)
	// next is the path of the page to redirect to after success. The default is the form's own page.
	next string
	// stay makes a successful action show the form again with the user's input, instead of redirecting. A reload then repeats the
	// action, so set stay only if that is harmless.
	stay bool
	// forOwners means that the API lets a user without the role operator run the action on that user's own subscriptions.
	forOwners bool
}

func forOwners(a action) action {
	a.forOwners = true
	return a
}

// confirmation is the data of confirm.html.
type confirmation struct {
	Question    string
	Effects     []string
	Changes     []change // shown as a table
	Destructive bool
	Button      string
	// Fields are submitted with the confirmation, in addition to the original form, to restrict the action to what the preview
	// showed. For example, a purge submits the last sequence number, so that later messages are kept.
	Fields url.Values
	// Drops is the number of messages that the action would drop. If the number has grown too much by the time the user confirms,
	// request.act asks again. Drops stays 0 if Fields restricts the action to the previewed messages.
	Drops uint64
	// Repeated means that the user is asked a second time, because the preview that the user confirmed showed far fewer drops.
	Repeated bool
	Unneeded bool // The action is harmless this time, and runs without a confirmation.
}

// change is a setting with the old and the new value.
type change struct{ Name, From, To string }

// act handles a submitted form: it either shows the action's preview, or runs the action and redirects. If the action fails or is
// canceled, the page is shown again with the user's input.
func (r *request) act() {
	a, ok := r.page.actions[r.Form("action")]
	if ok {
		r.Error = r.authorize(a)
	} else {
		r.Error = admin.Errorf(admin.ErrInvalid, "this page has no action %.40q", r.Form("action"))
	}
	if r.Error != nil || r.Form("confirm") == "no" {
		r.show()
		return
	}
	c := new(confirmation)
	if a.preview != nil {
		if c, r.Error = a.preview(r); r.Error != nil {
			r.show()
			return
		}
		// The preview runs again after the user has confirmed, because the backlog may have grown in the meantime. If the action
		// would drop far more messages than the user was shown, ask again.
		shown, _ := parseNumber("drops", r.Form("drops"))
		if confirmed := r.Form("confirm") == "yes" || c.Unneeded; !confirmed || loss.ExceedsConfirmed(c.Drops, shown) {
			c.Repeated = confirmed
			r.ask(c)
			return
		}
	}
	notice, err := a.run(r)
	if c.Drops > 0 {
		notice += " This dropped about " + human.Plural(c.Drops, "message") + "."
	}
	switch {
	case err != nil:
		r.Error = err
	case a.stay:
		r.Notice = notice
	default:
		r.redirect(a.next, notice)
		return
	}
	r.show()
}

// authorize returns an error if there are actions, and the user may run none of them. The API would refuse such an action too,
// but only after the console has parsed the form's fields and run the preview, which can be costly.
func (r *request) authorize(actions ...action) error {
	role := auth.Operator
	if r.page.forAdministrators {
		role = auth.Administrator
	}
	if r.level >= role || len(actions) == 0 || slices.ContainsFunc(actions, func(a action) bool { return a.forOwners }) {
		return nil
	}
	err := admin.Errorf(admin.ErrForbidden, "user %q may not do this: it requires the role %s", r.User, role)
	r.deny(err)
	return err
}

// ask shows the confirmation page. The form on that page resubmits the original fields together with c.Fields.
func (r *request) ask(c *confirmation) {
	fields := maps.Clone(r.http.PostForm)
	maps.Copy(fields, c.Fields)
	fields.Del("confirm")
	fields.Set("drops", fmt.Sprint(c.Drops))
	c.Fields, r.Title, r.Data = fields, "Confirm", c
	r.render(http.StatusOK, "confirm.html")
}

const (
	noticeCookie = "posthouse-notice"
	maxNotice    = 1500
)

// redirect ends a successful action with a redirect, so that a reload does not repeat the action. The notice (the text that
// reports the result) travels in a cookie. If it were in the URL, anyone could forge a notice by sending the user a link.
func (r *request) redirect(path, notice string) {
	notice = strings.ToValidUTF8(notice[:min(len(notice), maxNotice)], "")
	setCookie(r.w, r.http, noticeCookie, base64.RawURLEncoding.EncodeToString([]byte(notice)), time.Minute)
	target := r.With()
	if path != "" {
		target = pageURL(path)
	}
	http.Redirect(r.w, r.http, target, http.StatusSeeOther)
}

// takeNotice returns the notice of the previous action, and deletes the cookie. For a periodic reload by console.js, takeNotice
// returns "" and leaves the cookie, because the reload may come from a tab other than the one that ran the action.
func (r *request) takeNotice() string {
	c, err := r.http.Cookie(noticeCookie)
	if err != nil || r.http.Header.Get("X-Requested-With") != "" {
		return ""
	}
	setCookie(r.w, r.http, noticeCookie, "", 0)
	notice, _ := base64.RawURLEncoding.DecodeString(c.Value)
	return string(notice)
}

// orUnset returns the text that a change shows for a setting's value.
func orUnset(value string) string { return cmp.Or(value, "not set") }

// sentences turns phrases into sentences for confirmation.Effects. Escaping is left to the template.
func sentences(phrases []string) (effects []string) {
	for _, phrase := range phrases {
		effects = append(effects, capitalize(phrase)+".")
	}
	return effects
}
