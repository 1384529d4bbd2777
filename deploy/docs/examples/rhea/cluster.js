// Connects to one node after another, for publish.js and subscribe.js.

const rhea = require('rhea');
const { setTimeout: sleep } = require('node:timers/promises');

const nodes = [5672, 5673, 5674].map((port) => ({ host: '127.0.0.1', port }));

// Calls start(connection, leave) at one node after the other. leave(error) moves on to the next, and leave() finishes.
exports.withFailover = async (start) => {
    for (let i = 0; ; i++) {
        const node = nodes[i % nodes.length];
        const error = await visit(node, start);
        if (!error) return;
        if (isPermanent(error)) throw new Error(`${error.condition}: ${error.description}`);
        console.error(`leaving ${node.host}:${node.port}: ${error.description ?? error.message}`);
        await sleep(500);
    }
};

async function visit(node, start) {
    const connection = rhea.connect({ ...node, reconnect: false, idle_time_out: 2500, tcp_no_delay: true });
    let deadline;
    const error = await new Promise((leave) => {
        deadline = setTimeout(leave, 5000, new Error('no answer'));
        connection.on('disconnected', ({ error }) => leave(error ?? new Error('disconnected')));
        connection.on('connection_error', ({ error }) => leave(error));
        connection.on('sender_error', ({ sender }) => leave(sender.error));
        connection.on('receiver_error', ({ receiver }) => leave(receiver.error));
        // A node that is cut off from the others still sends heartbeats, but it ends this link.
        // Start only when it is granted: a frozen node would read the links when it wakes, and take the subscription back.
        connection.open_receiver('$quorum').once('receiver_open', ({ receiver }) => {
            if (!receiver.source?.address) return; // refused; receiver_error follows
            clearTimeout(deadline);
            start(connection, leave);
        });
    });
    clearTimeout(deadline);
    if (error) {
        connection.socket.destroy(new Error('leaving')); // a frozen node would not answer a close
    } else {
        connection.close();
    }
    return error;
}

// Reports whether a node has refused for a reason that a retry does not change.
function isPermanent({ condition, info }) {
    if (!condition || info?.['retry-after-ms'] !== undefined) return false;
    return !['amqp:link:detach-forced', 'amqp:connection:forced', 'amqp:resource-limit-exceeded', 'amqp:internal-error']
        .includes(condition);
}
