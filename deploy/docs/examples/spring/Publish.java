// Publishes each argument as a message.

import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jms.core.JmsTemplate;

public class Publish {
    public static void main(String[] orders) {
        try (var context = new AnnotationConfigApplicationContext(Messaging.class)) {
            JmsTemplate template = context.getBean(JmsTemplate.class);
            for (String order : orders) {
                template.convertAndSend("orders", order); // waits through a failover
                System.out.println("accepted: " + order);
            }
        }
    }
}
