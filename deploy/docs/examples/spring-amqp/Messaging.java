// Configures failover, and listeners that do not lose jobs.

package shop;

import org.apache.commons.logging.LogFactory;
import org.springframework.amqp.client.AmqpConnectionFactory;
import org.springframework.amqp.client.config.MethodAmqpMessageListenerContainerFactory;
import org.springframework.boot.amqp.autoconfigure.AmqpMessageListenerContainerFactoryConfigurer;
import org.springframework.boot.amqp.autoconfigure.ConnectionOptionsCustomizer;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;

@Configuration
public class Messaging {
    @Bean
    public ConnectionOptionsCustomizer reconnect() {
        return options -> {
            options.idleTimeout(5000); // milliseconds until a silent node counts as dead
            options.reconnectOptions()
                .reconnectEnabled(true)
                .maxReconnectDelay(2000)
                .addReconnectLocation("127.0.0.1", 5673)
                .addReconnectLocation("127.0.0.1", 5674);
        };
    }

    // The name makes this bean replace Boot's own.
    @Bean
    public MethodAmqpMessageListenerContainerFactory amqpListenerContainerFactory(
            AmqpMessageListenerContainerFactoryConfigurer configurer, AmqpConnectionFactory connections) {
        var listeners = new MethodAmqpMessageListenerContainerFactory(connections);
        configurer.configure(listeners);
        listeners.setAutoAccept(false);
        listeners.setErrorHandler(error -> LogFactory.getLog(Messaging.class).warn("a listener has failed", error));
        return listeners;
    }
}
