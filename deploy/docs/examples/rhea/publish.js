// Publishes each argument as a message, and resends to the next node until it is accepted.

const rhea = require('rhea');
const { randomUUID } = require('node:crypto');
const { withFailover } = require('./cluster');

// Each order gets its ID once, so that it has the same one when it is sent again.
const pending = process.argv.slice(2).map((text) => ({ id: randomUUID(), text }));

withFailover((connection, leave) => {
    const sender = connection.open_sender({ target: 'orders', properties: { 'posthouse:producer': 'shop' } });
    function sendNext() {
        if (pending.length === 0) return leave();
        const { id, text } = pending[0];
        sender.send({ message_id: id, durable: true, body: rhea.message.data_section(Buffer.from(text)) });
    }
    sender.once('sendable', sendNext);
    sender.on('accepted', () => {
        console.log('accepted:', pending.shift().text);
        sendNext();
    });
    sender.on('rejected', ({ delivery }) => leave(delivery.remote_state.error ?? new Error('rejected')));
    sender.on('released', () => leave(new Error('released')));
});
