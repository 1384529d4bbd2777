// Processes the jobs of a queue, and reports each failure so that the job is retried.

package shop;

import java.nio.charset.StandardCharsets;
import org.apache.qpid.protonj2.client.Delivery;
import org.apache.qpid.protonj2.client.exceptions.ClientException;
import org.springframework.amqp.client.annotation.AmqpListener;
import org.springframework.amqp.core.AmqpAcknowledgment;
import org.springframework.amqp.core.Message;
import org.springframework.stereotype.Component;

@Component
public class Worker {
    @AmqpListener(addresses = "/queues/jobs")
    public void receive(Message message, Delivery delivery, AmqpAcknowledgment ack) throws ClientException {
        try {
            work(new String(message.getBody(), StandardCharsets.UTF_8));
        } catch (RuntimeException e) {
            System.out.println("failed: " + e.getMessage());
            delivery.modified(true, false); // a failed attempt: the job comes again, after a backoff
            delivery.receiver().addCredit(1); // Spring asks for the next job only after ack.acknowledge
            return;
        }
        ack.acknowledge(AmqpAcknowledgment.Status.ACCEPT);
    }

    private void work(String job) {
        if (job.equals("poison")) {
            throw new IllegalArgumentException("cannot handle poison");
        }
        System.out.println("received: " + job);
    }
}
