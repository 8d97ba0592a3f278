import java.time.Duration;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Copies a topic exactly once, until its standard input ends. Arguments: address, source, target. */
public class FlinkCopy {
  /** Fails once after a checkpoint, so that new producers commit the transactions of earlier ones. */
  static class FailOnce implements MapFunction<String, String>, CheckpointListener {
    private static final AtomicBoolean hasFailed = new AtomicBoolean();
    private boolean hasRecords;

    @Override
    public String map(String value) {
      hasRecords = true;
      return value;
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) {
      if (hasRecords && !hasFailed.getAndSet(true)) {
        throw new IllegalStateException("the planned failure");
      }
    }
  }

  public static void main(String[] arguments) throws Exception {
    String address = arguments[0], source = arguments[1], target = arguments[2];
    var settings = Map.of(
        "rest.bind-address", "127.0.0.1",
        "rest.address", "127.0.0.1",
        "rest.bind-port", "0",
        "jobmanager.bind-host", "127.0.0.1",
        "jobmanager.rpc.address", "127.0.0.1",
        "taskmanager.bind-host", "127.0.0.1",
        "taskmanager.host", "127.0.0.1",
        "restart-strategy.type", "fixed-delay",
        "restart-strategy.fixed-delay.attempts", "20",
        "execution.checkpointing.interval", "500 ms");
    var flink = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(settings));
    var reader = KafkaSource.<String>builder()
        .setBootstrapServers(address)
        .setTopics(source)
        .setGroupId(target)
        .setValueOnlyDeserializer(new SimpleStringSchema())
        .build();
    var writer = KafkaSink.<String>builder()
        .setBootstrapServers(address)
        .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
        .setTransactionalIdPrefix(target)
        .setProperty("transaction.timeout.ms", String.valueOf(Duration.ofMinutes(10).toMillis()))
        .setRecordSerializer(KafkaRecordSerializationSchema.builder()
            .setTopic(target)
            .setValueSerializationSchema(new SimpleStringSchema())
            .build())
        .build();
    flink.fromSource(reader, WatermarkStrategy.noWatermarks(), "source").map(new FailOnce()).sinkTo(writer);
    flink.executeAsync();
    System.in.readAllBytes();
    System.exit(0);
  }
}
