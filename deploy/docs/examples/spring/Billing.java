// Receives from the shared durable subscription billing.

import java.nio.charset.StandardCharsets;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.jms.annotation.JmsListener;
import org.springframework.messaging.Message;
import org.springframework.stereotype.Component;

@Component
public class Billing {
    @JmsListener(destination = "orders", subscription = "billing")
    public void bill(Message<?> message) {
        Object body = message.getPayload(); // other clients often send text as bytes
        String order = body instanceof byte[] bytes ? new String(bytes, StandardCharsets.UTF_8) : body.toString();
        if (!order.startsWith("order ")) {
            throw new IllegalArgumentException("not an order: " + order);
        }
        System.out.println("received: " + order);
    }

    public static void main(String[] args) {
        new AnnotationConfigApplicationContext(Messaging.class, Billing.class).registerShutdownHook();
    }
}
