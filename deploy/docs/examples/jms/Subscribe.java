// Receives from the shared durable subscription billing.

import jakarta.jms.*;
import java.nio.charset.StandardCharsets;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.qpid.jms.message.JmsMessageSupport;

public class Subscribe {
    public static void main(String[] args) throws JMSException {
        ConnectionFactory factory = new JmsConnectionFactory(
            System.getenv("POSTHOUSE_USER"), System.getenv("POSTHOUSE_PASSWORD"), System.getenv("AMQP_URL"));
        try (Connection connection = factory.createConnection()) {
            Session session = connection.createSession(Session.CLIENT_ACKNOWLEDGE);
            MessageConsumer consumer = session.createSharedDurableConsumer(session.createTopic("orders"), "billing");
            connection.start();
            Message message;
            while ((message = consumer.receive()) != null) {
                try {
                    System.out.println("received: " + text(message)); // do the work here
                } catch (RuntimeException e) {
                    e.printStackTrace();
                    // Makes acknowledge() report a failure, so that the message comes again.
                    message.setIntProperty("JMS_AMQP_ACK_TYPE", JmsMessageSupport.MODIFIED_FAILED);
                }
                message.acknowledge();
            }
            throw new JMSException("the node has closed the consumer");
        }
    }

    // Other clients often send text as bytes.
    static String text(Message message) throws JMSException {
        if (message.isBodyAssignableTo(String.class)) {
            return message.getBody(String.class);
        }
        return new String(message.getBody(byte[].class), StandardCharsets.UTF_8);
    }
}
