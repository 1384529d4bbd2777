// Sends a message, processes jobs from a queue, or receives from a durable subscription.

using System;
using System.Text;
using System.Threading.Tasks;
using Amqp;
using Amqp.Framing;
using Amqp.Types;

static class Program
{
    static void Main(string[] args)
    {
        switch (args[0])
        {
            case "send":
                Cluster.WithFailover(session => Send(session, args[1], args[2])).Wait();
                break;
            case "work":
                Cluster.WithFailover(Work).Wait();
                break;
            case "subscribe":
                Cluster.WithFailover(Subscribe).Wait();
                break;
        }
    }

    static async Task Send(Session session, string address, string text)
    {
        var sender = new SenderLink(session, "sender", address);
        var message = new Message { BodySection = new Data { Binary = Encoding.UTF8.GetBytes(text) } };
        await sender.SendAsync(message); // throws unless the message is accepted
        Console.WriteLine($"accepted: {text}");
    }

    // Takes jobs from the queue "jobs", or creates it.
    static Task Work(Session session)
    {
        return Receive(new ReceiverLink(session, "worker", "/queues/jobs"));
    }

    // Resumes the durable subscription "billing", or creates it.
    static Task Subscribe(Session session)
    {
        var attach = new Attach
        {
            Source = new Source { Address = "orders" },
            Target = new Target(),
            Properties = new Fields { [new Symbol("posthouse:subscription")] = "billing" },
        };
        return Receive(new ReceiverLink(session, "subscriber", attach, null));
    }

    static async Task Receive(ReceiverLink receiver)
    {
        receiver.SetCredit(1); // the prefetch
        while (true)
        {
            Message message = await receiver.ReceiveAsync(); // throws once the link has ended
            if (message == null)
            {
                continue; // nothing has arrived for a minute
            }
            try
            {
                await Task.Run(() => Handle(message)); // not on the thread that reads the socket
            }
            catch (Exception e)
            {
                Console.WriteLine($"failed: {e.Message}");
                receiver.Modify(message, deliveryFailed: true); // it comes again, after a backoff
                continue;
            }
            receiver.Accept(message);
        }
    }

    static void Handle(Message message)
    {
        string text = message.Body is byte[] bytes ? Encoding.UTF8.GetString(bytes) : $"{message.Body}";
        if (text == "poison")
        {
            throw new FormatException("cannot handle poison");
        }
        Console.WriteLine($"received: {text}");
    }
}
