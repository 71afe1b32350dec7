import com.fasterxml.jackson.databind.DeserializationFeature;
import org.openapitools.client.ApiClient;
import org.openapitools.client.api.DefaultApi;

class Library {
    static final ApiClient client = new ApiClient();

    static DefaultApi connect(String address) {
        client.updateBaseUri(address);
        client.setObjectMapper(client.getObjectMapper().enable(DeserializationFeature.USE_BIG_DECIMAL_FOR_FLOATS));
        return new DefaultApi(client);
    }

    static <T> T parse(String json, Class<T> type) throws Exception {
        return client.getObjectMapper().readValue(json, type);
    }
}
