// Receives from the durable subscription billing, and fails over between nodes.

const { withFailover } = require('./cluster');

// Does the work. After an exception, the message comes again. Await what is slow: blocking also stops the heartbeats.
async function bill(message) {
    const gap = message.message_annotations?.['x-opt-posthouse-gap'];
    if (gap) console.log('lost:', gap);
    console.log(`received: ${message.body?.content ?? message.body}`); // bytes or a string
}

withFailover((connection) => {
    const receiver = connection.open_receiver({
        source: { address: 'orders', durable: 2, expiry_policy: 'never' },
        properties: { 'posthouse:subscription': 'billing' },
        credit_window: 0, // ask for one message at a time instead
        autoaccept: false,
    });
    receiver.add_credit(1);
    receiver.on('message', async ({ message, delivery }) => {
        try {
            await bill(message);
            delivery.accept();
        } catch (error) {
            console.error('failed:', error);
            delivery.modified({ delivery_failed: true });
        }
        receiver.add_credit(1);
    });
});
