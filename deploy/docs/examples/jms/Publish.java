// Publishes each argument as a message.

import jakarta.jms.*;
import org.apache.qpid.jms.JmsConnectionFactory;

public class Publish {
    public static void main(String[] orders) throws JMSException {
        ConnectionFactory factory = new JmsConnectionFactory(
            System.getenv("POSTHOUSE_USER"), System.getenv("POSTHOUSE_PASSWORD"), System.getenv("AMQP_URL"));
        try (Connection connection = factory.createConnection()) {
            Session session = connection.createSession();
            MessageProducer producer = session.createProducer(session.createTopic("orders"));
            for (String order : orders) {
                producer.send(session.createTextMessage(order)); // waits through a failover
                System.out.println("accepted: " + order);
            }
        }
    }
}
