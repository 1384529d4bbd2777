// A client on Proton's C library that logs in, sends a message to itself and says how that went, as one line of JSON. Its
// arguments are those of login.py.

#include <proton/connection.h>
#include <proton/delivery.h>
#include <proton/link.h>
#include <proton/message.h>
#include <proton/proactor.h>
#include <proton/sasl.h>
#include <proton/session.h>
#include <proton/ssl.h>
#include <proton/transport.h>
#include <report.h>

#include <stdlib.h>

static const char *url, *ca, *mechanism, *user, *password, *certificate, *private_key;
static bool in, got;
static char name[64], description[1024]; // of what went wrong

static pn_transport_t *transport(pn_ssl_domain_t *domain) {
    pn_transport_t *t = pn_transport();
    if (ca) {
        if (pn_ssl_domain_set_trusted_ca_db(domain, ca) || pn_ssl_domain_set_peer_authentication(domain, PN_SSL_VERIFY_PEER_NAME, NULL)) abort();
        if (certificate && pn_ssl_domain_set_credentials(domain, certificate, private_key, NULL)) abort();
        pn_ssl_init(pn_ssl(t), domain, NULL);
        pn_ssl_set_peer_hostname(pn_ssl(t), "a.example.com"); // Proton looks for no addresses in certificates
    }
    pn_sasl_allowed_mechs(pn_sasl(t), mechanism);
    pn_sasl_set_allow_insecure_mechs(pn_sasl(t), true);
    return t;
}

static void open_links(pn_connection_t *c) {
    pn_session_t *s = pn_session(c);
    pn_session_open(s);
    pn_link_t *receiver = pn_receiver(s, "receiver");
    pn_terminus_set_address(pn_link_source(receiver), "login");
    pn_link_open(receiver);
    pn_link_flow(receiver, 1);
}

// send_hello sends the message, on a link that is opened when the receiver is there.
static void send_hello(pn_session_t *s) {
    pn_link_t *sender = pn_sender(s, "sender");
    pn_terminus_set_address(pn_link_target(sender), "login");
    pn_link_open(sender);
    pn_message_t *m = pn_message();
    pn_data_put_string(pn_message_body(m), pn_bytes(5, "hello"));
    pn_delivery(sender, pn_dtag("1", 1));
    if (pn_message_send(m, sender, NULL) < 0) abort();
    pn_message_free(m);
}

static void on_message(pn_link_t *l, pn_delivery_t *d) {
    char encoded[1024];
    ssize_t size = pn_link_recv(l, encoded, sizeof encoded);
    pn_message_t *m = pn_message();
    if (size < 0 || pn_message_decode(m, encoded, size)) abort();
    pn_data_t *body = pn_message_body(m);
    pn_data_rewind(body);
    pn_data_next(body);
    pn_bytes_t b = pn_data_get_string(body);
    got = b.size == 5 && !memcmp(b.start, "hello", 5);
    pn_message_free(m);
    pn_delivery_update(d, PN_ACCEPTED);
    pn_delivery_settle(d);
    pn_connection_close(pn_session_connection(pn_link_session(l)));
}

// on_event tells whether to go on.
static bool on_event(pn_event_t *e) {
    pn_link_t *l = pn_event_link(e);
    pn_delivery_t *d = pn_event_delivery(e);
    switch (pn_event_type(e)) {
    case PN_CONNECTION_REMOTE_OPEN:
        in = true;
        open_links(pn_event_connection(e));
        break;
    case PN_LINK_REMOTE_OPEN:
        if (pn_link_is_receiver(l)) send_hello(pn_link_session(l));
        break;
    case PN_DELIVERY:
        if (pn_link_is_receiver(l) && pn_delivery_readable(d) && !pn_delivery_partial(d)) on_message(l, d);
        break;
    case PN_CONNECTION_REMOTE_CLOSE: pn_connection_close(pn_event_connection(e)); break;
    case PN_TRANSPORT_CLOSED: {
        pn_condition_t *c = pn_transport_condition(pn_event_transport(e));
        if (pn_condition_is_set(c)) {
            snprintf(name, sizeof name, "%s", pn_condition_get_name(c));
            snprintf(description, sizeof description, "%s", pn_condition_get_description(c));
        }
        return false;
    }
    case PN_PROACTOR_TIMEOUT: return false;
    default: break;
    }
    return true;
}

static const char *argument(const char *a) { return strcmp(a, "-") ? a : NULL; }

int main(int argc, char **argv) {
    if (argc != 8) return 2;
    url = argv[1], ca = argument(argv[2]), mechanism = argv[3], user = argument(argv[4]), password = argument(argv[5]);
    certificate = argument(argv[6]), private_key = argument(argv[7]);
    pn_proactor_t *p = pn_proactor();
    pn_connection_t *c = pn_connection();
    pn_connection_set_user(c, user);
    pn_connection_set_password(c, password);
    pn_connection_open(c);
    pn_ssl_domain_t *domain = pn_ssl_domain(PN_SSL_MODE_CLIENT);
    pn_proactor_connect2(p, c, transport(domain), strstr(url, "://") + 3);
    pn_proactor_set_timeout(p, 10000);
    for (bool on = true; on;) {
        pn_event_batch_t *batch = pn_proactor_wait(p);
        for (pn_event_t *e; on && (e = pn_event_batch_next(batch));) on = on_event(e);
        pn_proactor_done(p, batch);
    }
    pn_proactor_free(p);
    pn_ssl_domain_free(domain);
    begin_event("result");
    flag("in", in);
    flag("got", got);
    text("condition", name);
    text("text", description);
    end_event();
    return 0;
}
