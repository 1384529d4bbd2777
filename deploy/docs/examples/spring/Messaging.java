// Configures the connection, the JmsTemplate and the listeners.

import org.apache.qpid.jms.JmsConnectionFactory;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import org.springframework.jms.annotation.EnableJms;
import org.springframework.jms.config.DefaultJmsListenerContainerFactory;
import org.springframework.jms.connection.CachingConnectionFactory;
import org.springframework.jms.core.JmsTemplate;

@Configuration
@EnableJms
public class Messaging {
    @Bean
    public CachingConnectionFactory connectionFactory(Environment env) {
        var qpid = new JmsConnectionFactory(
            env.getProperty("POSTHOUSE_USER"), env.getProperty("POSTHOUSE_PASSWORD"), env.getRequiredProperty("AMQP_URL"));
        var caching = new CachingConnectionFactory(qpid);
        caching.setSessionCacheSize(10); // the number of threads that send at once
        return caching;
    }

    @Bean
    public JmsTemplate jmsTemplate(CachingConnectionFactory caching) {
        var template = new JmsTemplate(caching);
        template.setPubSubDomain(true);
        return template;
    }

    @Bean
    public DefaultJmsListenerContainerFactory jmsListenerContainerFactory(CachingConnectionFactory caching) {
        var listeners = new DefaultJmsListenerContainerFactory();
        // Listeners bypass the cache, because a consumer must really be closed after a failed commit.
        listeners.setConnectionFactory(caching.getTargetConnectionFactory());
        listeners.setPubSubDomain(true);
        listeners.setSubscriptionDurable(true);
        listeners.setSubscriptionShared(true);
        listeners.setSessionTransacted(true);
        listeners.setRecoveryInterval(1000L); // in milliseconds
        return listeners;
    }
}
