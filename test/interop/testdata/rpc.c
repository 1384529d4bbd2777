// A request/reply client and server on Proton C, with the same arguments as rpc.py:
//
//     rpc serve URL ADDRESS         replies to each request in uppercase, on an anonymous link, until killed
//     rpc call URL ADDRESS COUNT    sends COUNT requests with one dynamic reply address and prints the number of correct replies

#include <proton/condition.h>
#include <proton/connection.h>
#include <proton/delivery.h>
#include <proton/link.h>
#include <proton/message.h>
#include <proton/proactor.h>
#include <proton/session.h>
#include <proton/transport.h>

#include <ctype.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const char *address;
static bool serves;
static int count, asked, answered;
static pn_link_t *in, *out;
static char reply_to[256];

// start opens the links for requests and replies. A server replies on an anonymous link; a caller receives at a dynamic address.
static void start(pn_connection_t *c) {
    pn_connection_open(c);
    pn_session_t *s = pn_session(c);
    pn_session_open(s);
    in = pn_receiver(s, "in");
    out = pn_sender(s, "out");
    if (serves) {
        pn_terminus_set_address(pn_link_source(in), address);
    } else {
        pn_terminus_set_dynamic(pn_link_source(in), true);
        pn_terminus_set_address(pn_link_target(out), address);
    }
    pn_link_open(in);
    pn_link_open(out);
    pn_link_flow(in, 10);
}

// send_text sends a message and frees it.
static void send_text(pn_message_t *m, const char *body) {
    static uint64_t tag;
    tag++;
    pn_data_put_string(pn_message_body(m), pn_bytes(strlen(body), body));
    pn_delivery(out, pn_dtag((const char *)&tag, sizeof tag));
    if (pn_message_send(m, out, NULL) < 0) abort();
    pn_message_free(m);
}

static void ask(void) {
    char body[64];
    snprintf(body, sizeof body, "request %d", asked);
    pn_message_t *m = pn_message();
    pn_message_set_reply_to(m, reply_to);
    pn_message_set_correlation_id(m, (pn_msgid_t){.type = PN_ULONG, .u.as_ulong = asked});
    asked++;
    send_text(m, body);
}

static void answer(pn_message_t *request, char *body) {
    for (char *c = body; *c; c++) *c = toupper(*c);
    pn_message_t *m = pn_message();
    pn_message_set_address(m, pn_message_get_reply_to(request));
    pn_message_set_correlation_id(m, pn_message_get_correlation_id(request));
    send_text(m, body);
}

static void check(pn_message_t *reply, const char *body) {
    char want[64];
    snprintf(want, sizeof want, "REQUEST %d", asked - 1);
    pn_msgid_t id = pn_message_get_correlation_id(reply);
    answered += !strcmp(body, want) && id.type == PN_ULONG && id.u.as_ulong == (uint64_t)asked - 1;
    if (asked < count)
        ask();
    else
        pn_connection_close(pn_session_connection(pn_link_session(in)));
}

static void on_message(pn_delivery_t *d) {
    char encoded[1024], body[64] = "";
    ssize_t size = pn_link_recv(in, encoded, sizeof encoded);
    pn_link_advance(in);
    pn_message_t *m = pn_message();
    if (size < 0 || pn_message_decode(m, encoded, size)) abort();
    pn_data_t *data = pn_message_body(m);
    pn_data_rewind(data);
    pn_data_next(data);
    pn_bytes_t b = pn_data_get_string(data);
    if (b.size < sizeof body) memcpy(body, b.start, b.size);
    if (serves)
        answer(m, body);
    else
        check(m, body);
    pn_delivery_update(d, PN_ACCEPTED);
    pn_delivery_settle(d);
    pn_link_flow(in, 1);
    pn_message_free(m);
}

static void on_opened(pn_link_t *l) {
    if (serves && l == out) {
        puts("ready");
        fflush(stdout);
    } else if (!serves && l == in) {
        snprintf(reply_to, sizeof reply_to, "%s", pn_terminus_get_address(pn_link_remote_source(in)));
        ask();
    }
}

static void refuse(const char *what, pn_condition_t *c) {
    if (!pn_condition_is_set(c)) return;
    fprintf(stderr, "%s: %s: %s\n", what, pn_condition_get_name(c), pn_condition_get_description(c));
    exit(1);
}

// on_event handles an event and reports whether to continue.
static bool on_event(pn_event_t *e) {
    pn_delivery_t *d = pn_event_delivery(e);
    switch (pn_event_type(e)) {
    case PN_CONNECTION_INIT: start(pn_event_connection(e)); break;
    case PN_LINK_REMOTE_OPEN: on_opened(pn_event_link(e)); break;
    case PN_DELIVERY:
        if (pn_event_link(e) == out && pn_delivery_settled(d))
            pn_delivery_settle(d);
        else if (pn_event_link(e) == in && pn_delivery_readable(d) && !pn_delivery_partial(d))
            on_message(d);
        break;
    case PN_LINK_REMOTE_CLOSE:
    case PN_LINK_REMOTE_DETACH: refuse("link", pn_link_remote_condition(pn_event_link(e))); break;
    case PN_CONNECTION_REMOTE_CLOSE: refuse("connection", pn_connection_remote_condition(pn_event_connection(e))); break;
    case PN_TRANSPORT_CLOSED: refuse("transport", pn_transport_condition(pn_event_transport(e))); return false;
    default: break;
    }
    return true;
}

int main(int argc, char **argv) {
    if (argc < 4) return 2;
    serves = !strcmp(argv[1], "serve");
    address = argv[3];
    count = argc > 4 ? atoi(argv[4]) : 0;
    pn_proactor_t *p = pn_proactor();
    pn_proactor_connect2(p, NULL, NULL, argv[2] + strlen("amqp://"));
    for (bool on = true; on;) {
        pn_event_batch_t *batch = pn_proactor_wait(p);
        for (pn_event_t *e; on && (e = pn_event_batch_next(batch));) on = on_event(e);
        pn_proactor_done(p, batch);
    }
    pn_proactor_free(p);
    if (!serves) printf("answered %d by %s\n", answered, reply_to);
    return 0;
}
