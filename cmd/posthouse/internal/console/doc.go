// Package console serves the web console under admin.PathConsole.
//
// The console is a client of the admin API. It calls the API in process as the logged-in user, so roles, validation and the audit
// log apply just as for any other client. The console's only state is the login sessions.
//
// Each page is a template that the server renders from the result of a load function. A form posts to the URL of the page that
// contains the form, and names an action (action.go). The pages work without JavaScript. With JavaScript, static/console.js
// reloads a live page every few seconds and patches the differences into the document.
//
// Names, addresses and messages are untrusted, because clients choose them. html/template escapes these strings, and no code here
// converts a string to template.HTML. The content security policy is a second barrier, which allows no inline script or style, no
// other origin, and no assignment of strings as HTML.
//
// # Terms
//
// Package admin defines the words of the API, such as account, stalled and blocked reason.
//
//   - page: one URL of the console, with its template, load function and actions (type page). A page of a list is the rows that
//     are shown at once (pager).
//   - live page: a page that the browser reloads periodically (page.live).
//   - action: an operation that a form submits, such as a purge.
//   - preview: the function that reports what an action would do, and changes nothing (action.preview). Its result is a
//     confirmation, which the user must accept.
//   - notice: the text that reports the result of a successful action on the next page.
//   - finding: a blocked reason of a subscription, with a button for each remedy (remedy.go). It is unrelated to admin.Finding.
//   - session: the login of a browser at one node, which a cookie identifies. It is not an AMQP session.
//   - sign-on: a login through an issuer, with OpenID Connect (signon.go). An attempt is a sign-on in progress. The attempt's
//     verifier is the secret of PKCE, and not the glossary's password verifier.
//   - person: whoever has signed on. Several people can sign on as the same user.
//   - connector: in network.go, a connection between two routers in the drawing, and not the glossary's configuration entry.
//
// # Life cycle of an action
//
//  1. The browser posts a form. request.authorize checks the user's role, and readForm checks the form's CSRF token.
//  2. If the action has a preview, request.act shows the confirmation, which posts the form again when the user accepts.
//  3. The preview runs again. If the action would now drop far more messages than were shown, the user must confirm again.
//  4. The action runs, and normally redirects to a page that shows the notice. After an error, the form is shown again with the
//     user's input.
package console
